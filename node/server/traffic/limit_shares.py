"""Divides a rate limit among the gateways or instances that enforce it. Pure: the time is passed in.

Each proxy (a gateway or a sidecar) admits requests locally, from its share of the limit. It reports the clients,
callers or header values with high demand, and the leader assigns shares in proportion to the demand at each proxy. A
client below its limit has no shares: every proxy then admits up to the full limit.

Until the shares are known, a client may get the full limit at every proxy. The excess is deducted from its later
requests, so over time it gets what a single proxy would admit.

For a second or two after an election, every client gets the full limit at each proxy.
"""

from collections.abc import Iterable, Mapping

import msgspec

from raftstate.model.proxy.request_limits import Demand, LimitShare

FRESH_S = 5.0
"""How long a proxy's reported demand stays valid."""
KEYS_MAX = 50_000
"""Maximum number of clients, callers and header values tracked across all limits."""
PAYBACK_FRACTION = 0.92
"""Fraction of the limit that is admitted until the excess has been paid back."""
RESERVE_FRACTION = 0.02
"""Fraction of total demand reserved for proxies with no demand, because clients move between proxies."""


class _Key(msgspec.Struct):
    """The demand of one client, caller or header value."""

    demands: dict[str, tuple[float, float]] = msgspec.field(default_factory=dict)
    """By proxy: the demand as a multiple of the limit, and when it was reported."""
    ahead_s: float = 0.0
    """How far the admitted requests are ahead of the rate limit, in seconds."""
    burst_s: float = 0.0
    """The part of ``ahead_s`` that is allowed as a burst."""
    at: float = 0.0
    """When ``ahead_s`` was last updated."""
    exceeded: bool = False
    """Whether more was admitted than the limit allows, and the excess has not been paid back yet."""

    def total(self, reported: Mapping[str, float]) -> float:
        """Return the total demand as a multiple of the limit. ``reported``: the time of each proxy's last report."""
        for proxy in [proxy for proxy, (_, at) in self.demands.items() if reported.get(proxy) != at]:
            del self.demands[proxy]
        return sum(requested for requested, _ in self.demands.values())

    def debt_s(self, now: float) -> float:
        """Return the admitted excess, in seconds of the limit. A negative value means there is room for a burst."""
        return max(0.0, self.ahead_s - (now - self.at)) - self.burst_s


class LimitShares:
    """The shares of all limits."""

    def __init__(self) -> None:
        self._limits: dict[str, dict[str, _Key]] = {}
        """By limit, and by client, caller or value."""
        self._proxies: dict[str, dict[str, float]] = {}
        """By limit: the proxies that enforce it, each with the time of its last report."""
        self._count = 0

    def record(self, proxy: str, limits: Iterable[str], demands: Iterable[Demand], now: float) -> None:
        """Record a proxy's report: the shared limits that it enforces, and the demand since its last report."""
        for limit in limits:
            self._proxies.setdefault(limit, {})[proxy] = now
        for demand in demands:
            keys = self._limits.setdefault(demand.limit, {})
            key = keys.get(demand.key)
            if key is None:
                if self._count >= KEYS_MAX:
                    continue
                key = _Key(at=now)
                keys[demand.key] = key
                self._count += 1
            key.demands[proxy] = demand.requested, now
            key.ahead_s = max(0.0, key.ahead_s - (now - key.at)) + demand.admitted_s
            key.burst_s = demand.burst_s
            key.at = now

    def of(self, proxy: str, limits: Iterable[str], now: float) -> tuple[LimitShare, ...]:
        """Return a proxy's share of each exceeded limit."""
        shares = []
        for limit in limits:
            proxies = self._proxies.get(limit, {})
            count = len(proxies)
            for name, key in self._limits.get(limit, {}).items():
                debt_s = key.debt_s(now)
                key.exceeded = debt_s > (-key.burst_s / 2 if key.exceeded else 0.0)
                if count < 2 or not key.exceeded or (total := key.total(proxies)) <= 1.0:
                    continue
                pace = PAYBACK_FRACTION if debt_s > 0 else 1.0
                spare = RESERVE_FRACTION * total / count
                requested = key.demands.get(proxy, (0.0, now))[0]
                share = pace * (requested + spare) / (total + count * spare)
                shares.append(LimitShare(limit, name, round(share, 4)))
        return tuple(shares)

    def forget(self, now: float) -> None:
        """Drop keys that have no demand, and proxies that have stopped reporting."""
        for limit, proxies in list(self._proxies.items()):
            for proxy in [proxy for proxy, at in proxies.items() if at < now - 2 * FRESH_S]:
                del proxies[proxy]
            if not proxies:
                del self._proxies[limit]
        for limit, keys in list(self._limits.items()):
            for name in [
                name
                for name, key in keys.items()
                if not key.total(self._proxies.get(limit, {})) and key.ahead_s < now - key.at
            ]:
                del keys[name]
                self._count -= 1
            if not keys:
                del self._limits[limit]
