"""Tracks which on-demand upstreams a sidecar in transparent mode needs. No I/O.

The sidecar decides when one is dropped. If an update lacks one that is still needed, the agent has restarted or has
no data for it yet, so the last configuration stays in use.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.model.sidecar import SidecarUpstream
from raftstate.model.transparent import ON_DEMAND_MAX

IDLE_S = 900.0
"""An upstream without connections is dropped after this long."""
EVICTABLE_S = 60.0
"""At the limit, an upstream that has been idle for this long makes room. Open connections are reported every 30 s."""
FALLBACK_AFTER_S = 1.0
"""How long the agent has to send an upstream that was dropped earlier, before its old configuration is used."""


class OnDemandUpstreams:
    """The needed upstreams. Times are in seconds, from any monotonic clock."""

    def __init__(self) -> None:
        self._used_at: dict[str, float] = {}
        """The least recently used is first."""
        self._declared: tuple[SidecarUpstream, ...] | None = None
        self._known: dict[str, SidecarUpstream] = {}
        self._dropped: dict[str, SidecarUpstream] = {}
        """Fallbacks for when neither the agent nor the servers can be reached."""

    @property
    def names(self) -> list[str]:
        """The names that the agent must watch."""
        return sorted(self._used_at)

    def use(self, names: Iterable[str], now: float) -> bool:
        """Record that upstreams are needed. Return whether any was added."""
        added = False
        for name in names:
            if self._used_at.pop(name, None) is None:
                if len(self._used_at) >= ON_DEMAND_MAX and not self._drop_oldest(now - EVICTABLE_S):
                    continue
                added = True
            self._used_at[name] = now
        return added

    def expire(self, now: float) -> None:
        """Drop the idle upstreams."""
        while self._drop_oldest(now - IDLE_S):
            pass

    def _drop_oldest(self, used_before: float) -> bool:
        name = next(iter(self._used_at), None)
        if name is None or self._used_at[name] > used_before:
            return False
        del self._used_at[name]
        if (upstream := self._known.pop(name, None)) is not None:
            self._dropped[name] = upstream
            if len(self._dropped) > ON_DEMAND_MAX:
                del self._dropped[next(iter(self._dropped))]
        return True

    def merge(self, upstreams: tuple[SidecarUpstream, ...], now: float) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams to apply, given those that the agent has sent."""
        received = {upstream.name: upstream for upstream in upstreams if upstream.on_demand}
        if self._declared is None:
            self.use(received, now)  # the previous process used them
        self._declared = tuple(upstream for upstream in upstreams if not upstream.on_demand)
        for name in received.keys() & self._used_at.keys():
            self._known[name] = received[name]
            self._dropped.pop(name, None)
        return (*self._declared, *self._known.values()) if received or self._known else upstreams

    def fall_back(self) -> tuple[SidecarUpstream, ...] | None:
        """Restore the dropped upstreams that are needed again. Return all upstreams, or None if nothing changes."""
        names = self._dropped.keys() & self._used_at.keys()
        self._known.update({name: self._dropped.pop(name) for name in names})
        return (*(self._declared or ()), *self._known.values()) if names else None
