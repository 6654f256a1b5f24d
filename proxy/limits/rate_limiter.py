"""Rate limiting for sidecars and gateways.

Each limit has a leaky bucket per client, caller or header value. A request is admitted while its bucket has room. If
several proxies share a limit, each bucket drains at this proxy's share of the rate
(`node.server.traffic.limit_shares`).

To have its share computed, each proxy reports its *demand*: the request rate that it sees, as a multiple of the
limit.
"""

from collections.abc import Iterable
from hashlib import blake2b
from math import ceil
from operator import attrgetter
from typing import Final

import msgspec

from proxy.authz import Request
from proxy.authz.claims import claim_at
from proxy.matching.conditions import Conditions, DecodedRequest
from proxy.matching.interpretations import Interpretation, interpretations_as, other_interpretations
from proxy.matching.method_override import OVERRIDES_MAX, overriding_methods
from proxy.matching.path_interpretations import TooManyInterpretations
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.message.local_reply import RATE_LIMIT, LocalReply
from raftstate.model.proxy.request_limits import (
    CALLER,
    CLAIM,
    CLIENT,
    HEADER,
    Demand,
    LimitShare,
    RequestLimit,
    RequestLimits,
)

WAIT_S_MAX: Final = 3600
KEYS_MAX: Final = 10_000
"""Maximum number of buckets per limit. The least recently used are evicted."""
DEMANDS_MAX: Final = 200
"""Maximum number of buckets per limit in one report. Those with the highest demand are reported."""
DEMAND_MIN: Final = 1 / 64
"""Demand below this fraction of a limit is not reported: it would take 64 such proxies to reach the limit.
"""
VALUES_MAX: Final = 8
"""Maximum number of distinct values of a header that a limit counts by. A request with more is rejected."""
_ROUNDING: Final = 1e-6
_UNTRUSTED: Final = " (X-Forwarded-For is ignored, because the caller is not in the service's TrustForwardedFor)"
_TOO_MANY_VALUES: Final = LocalReply(400, RATE_LIMIT, f"a rate-limited header has more than {VALUES_MAX} values")


def normalized_request(request: Request) -> DecodedRequest:
    """Return a request in the form that the conditions of a ``Match`` expect.

    The path is normalized, so that spelling it differently does not evade a limit.
    """
    target = request.target if request.ambiguity else request.forward_target
    return DecodedRequest(RequestView(request.method.encode("latin-1"), target.encode("latin-1"), request.headers))


def matches_any_path(conditions: Conditions, request: Request) -> bool:
    """Return whether a request matches a ``Match`` under any interpretation of its path, as for a rate limit."""
    if conditions.always or conditions.matches(normalized_request(request)):
        return True
    view = RequestView(request.method.encode("latin-1"), request.target.encode("latin-1"), request.headers)
    try:
        interpretations = other_interpretations(DecodedRequest(view), by_headers_or_query=False)
    except TooManyInterpretations:
        return False
    return any(conditions.matches_any(item) for item in interpretations)


def _key_of(value: bytes) -> str:
    """Return the bucket key for a value. The key is a hash, because the value may be secret and arbitrarily long."""
    return blake2b(value, digest_size=12).hexdigest() if value else ""


class _Bucket:
    """The usage of one client, caller or header value."""

    def __init__(self, now: float) -> None:
        self.used: float = 0.0
        """Admitted requests, minus those that have drained since."""
        self.updated_at: float = now
        self.requested: int = 0
        self.admitted: int = 0
        """``requested`` and ``admitted`` count requests since the last report."""
        self.previous_demand: float = 0.0
        """The demand before the last report, as a multiple of the limit."""


class _Limit:
    """One limit and its buckets."""

    def __init__(self, entry: RequestLimits, number: int) -> None:
        limit = self._limit = entry.limits[number]
        self.id = f"{entry.display_name} {number}"
        self.per_second: float = limit.requests_per_second
        self.burst: float = limit.burst
        self.conditions = Conditions(limit.match)
        self.by_headers_or_query = limit.match.uses_headers_or_query
        self.by_method = bool(limit.match.methods)
        self._description, self._entry_name = _describe(limit, entry.shared), entry.display_name
        self.entry: tuple[str, ...] = entry.entry
        self.buckets: dict[str, _Bucket] = {}
        self.shares: dict[str, float] = {}
        """By bucket key: this proxy's share of the limit, if less than all of it."""
        self._header = limit.header.lower().encode()

    def rejection(self, request: Request, client: str) -> str:
        """Return the message of a rejection."""
        is_untrusted = self._limit.per == CLIENT and not client and bool(request.values(b"x-forwarded-for"))
        return f"{self._description}{_UNTRUSTED if is_untrusted else ''}, by {self._entry_name}"

    def keys(self, request: Request, caller: str, client: str) -> list[str]:
        """Return the keys of a request's buckets.

        Each value of a repeated header gets a key, because the app may read any of them.
        """
        per = self._limit.per
        if not per:
            return [""]
        if per == CALLER:
            return [caller]
        if per == CLIENT:
            return [client or caller]
        if per == CLAIM:
            claim = claim_at(request.claims, self._limit.claim)
            return [_key_of(msgspec.json.encode(claim)) if claim is not None else ""]
        values = request.values(self._header)
        if len(values) > 1:
            return [_key_of(value) for value in set(values)]
        return [_key_of(values[0]) if values else ""]

    def bucket(self, key: str, now: float) -> _Bucket:
        """Return the up-to-date bucket for a key."""
        bucket = self.buckets.get(key)
        if bucket is None:
            if len(self.buckets) >= KEYS_MAX:
                self._evict_oldest()
            bucket = self.buckets[key] = _Bucket(now)
        bucket.used = max(0.0, bucket.used - (now - bucket.updated_at) * self.rate(key))
        bucket.updated_at = now
        return bucket

    def rate(self, key: str) -> float:
        """Return the requests per second that this proxy admits for a key."""
        return self.per_second * self.shares.get(key, 1.0) if self.shares else self.per_second

    def _evict_oldest(self) -> None:
        oldest = sorted(self.buckets.items(), key=lambda item: item[1].updated_at)[: KEYS_MAX // 10]
        for key, _ in oldest:
            del self.buckets[key]

    def demands(self, elapsed_s: float) -> list[Demand]:
        """Return the demand since the last report, given the seconds that have passed."""
        demands = []
        for key, bucket in self.buckets.items():
            if not bucket.requested and not bucket.previous_demand:
                continue
            requested, before = bucket.requested / elapsed_s / self.per_second, bucket.previous_demand
            requested = (requested + before) / 2 if before else requested  # smooths out low request rates
            bucket.previous_demand = requested if requested >= DEMAND_MIN else 0.0
            if bucket.previous_demand:
                admitted_s, burst_s = bucket.admitted / self.per_second, self.burst / self.per_second
                demands.append(Demand(self.id, key, round(requested, 4), round(admitted_s, 4), round(burst_s, 4)))
            bucket.requested = bucket.admitted = 0
        demands.sort(key=attrgetter("requested"), reverse=True)
        return demands[:DEMANDS_MAX]


def _describe(limit: RequestLimit, shared: bool) -> str:
    scope = "in all" if shared else "for each instance"
    if limit.per == CLIENT:
        scope = "for each client"
    elif limit.per == CALLER:
        scope = "for each calling service"
    elif limit.per == HEADER:
        scope = f"for each value of {limit.header}"
    elif limit.per == CLAIM:
        scope = f"for each value of the claim {'.'.join(limit.claim)}"
    return f"{limit.requests_per_second:g} requests a second {scope}{limit.match.path_phrase}"


def _matching(limits: list[_Limit], interpretations: list[Interpretation] | None, first_only: bool) -> list[_Limit]:
    """Return the limits that apply to a request.

    ``interpretations`` is None if no limit has conditions, and empty if the request is so ambiguous that it could
    match any limit.
    """
    if interpretations is None:
        return limits[:1] if first_only else limits
    if not interpretations:
        return limits
    matching_limits: list[_Limit] = []
    for interpretation in interpretations:
        for limit in limits:
            if limit.conditions.always or limit.conditions.matches_any(interpretation):
                if limit not in matching_limits:
                    matching_limits.append(limit)
                if first_only:
                    break
    return matching_limits


class RequestLimiter:
    """Applies the rate limits of one sidecar or gateway."""

    def __init__(self, entries: Iterable[RequestLimits]) -> None:
        self._entries: list[tuple[bool, list[_Limit]]] = []
        self._shared: list[_Limit] = []
        for entry in entries:
            limits = [_Limit(entry, number) for number in range(len(entry.limits))]
            self._entries.append((entry.first_only, limits))
            if entry.shared:
                self._shared += limits
        self._has_conditions = any(not limit.conditions.always for _, limits in self._entries for limit in limits)
        """Whether the request head is needed to determine which limits apply."""
        self._by_headers_or_query = any(limit.by_headers_or_query for _, limits in self._entries for limit in limits)
        self._by_method = any(limit.by_method for _, limits in self._entries for limit in limits)
        self._reported_at: float = 0.0

    def check(self, request: Request, caller: str, now: float, client: str = "") -> LocalReply | None:
        """Admit and count a request and return None, or return the reply that rejects it.

        ``caller`` is the calling service, ``client`` the address of an ingress client, and ``now`` a time in seconds,
        always from the same clock.
        """
        interpretations = self._interpretations(request) if self._has_conditions else None
        buckets: list[tuple[_Limit, _Bucket, str]] = []
        exceeded_limit: _Limit | None = None
        longest_wait_s = 0.0
        for first_only, limits in self._entries:
            for limit in _matching(limits, interpretations, first_only):
                keys = limit.keys(request, caller, client)
                if len(keys) > VALUES_MAX:
                    return _TOO_MANY_VALUES
                for key in keys:
                    bucket = limit.bucket(key, now)
                    bucket.requested += 1
                    buckets.append((limit, bucket, key))
        for limit, bucket, key in buckets:
            excess = bucket.used + 1.0 - limit.burst
            if excess > _ROUNDING:
                wait_s = excess / max(limit.rate(key), _ROUNDING)
                if exceeded_limit is None or wait_s > longest_wait_s:
                    exceeded_limit, longest_wait_s = limit, wait_s
        if exceeded_limit is not None:
            retry_after = headers_of([(b"retry-after", b"%d" % ceil(min(longest_wait_s, WAIT_S_MAX)))])
            reply = LocalReply(429, RATE_LIMIT, exceeded_limit.rejection(request, client), retry_after)
            reply.entry = exceeded_limit.entry
            return reply
        for _, bucket, _ in buckets:
            bucket.used += 1.0
            bucket.admitted += 1
        return None

    def limits_only(self, aliases: list[Interpretation], request: DecodedRequest) -> bool:
        """Whether a limit applies to an alias of a request, but would not count the request itself.

        Raises :class:`TooManyInterpretations`.
        """
        if not aliases or not self._has_conditions:
            return False
        own = interpretations_as(request.method, request, by_headers_or_query=False)
        for first_only, limits in self._entries:
            counting = _matching(limits, own, first_only)
            for limit in _matching(limits, aliases, first_only):
                if limit not in counting and not limit.conditions.matches(request):
                    return True
        return False

    def _interpretations(self, request: Request) -> list[Interpretation]:
        """Return every way in which the app may interpret a request; empty if there are too many.

        The app may receive the path unnormalized, so the limits for all of its interpretations apply.
        """
        target = request.target.encode("latin-1")
        raw_request = DecodedRequest(RequestView(request.method.encode("latin-1"), target, request.headers))
        overrides = overriding_methods(request.method, request.headers) if self._by_method else []
        if len(overrides) > OVERRIDES_MAX:
            return []
        if self._by_method and (request.method == "HEAD" or "HEAD" in overrides):
            overrides.append("GET")  # most apps run their GET handler for HEAD
        try:
            interpretations = [
                [normalized_request(request)],
                *other_interpretations(raw_request, by_headers_or_query=self._by_headers_or_query),
            ]
            for method in overrides:
                interpretations += interpretations_as(
                    method, raw_request, by_headers_or_query=self._by_headers_or_query
                )
        except TooManyInterpretations:
            return []
        return interpretations

    def demands(self, now: float) -> tuple[Demand, ...]:
        """Return the demand on the shared limits since the last call."""
        elapsed_s = max(now - self._reported_at, 0.1) if self._reported_at else 1.0
        self._reported_at = now
        demands: list[Demand] = []
        for limit in self._shared:
            demands += limit.demands(elapsed_s)
        return tuple(demands)

    def share(self, shares: Iterable[LimitShare]) -> None:
        """Apply this proxy's shares. A key without a share gets the full limit."""
        by_limit: dict[str, dict[str, float]] = {}
        for share in shares:
            by_limit.setdefault(share.limit, {})[share.key] = share.share
        for limit in self._shared:
            limit.shares = by_limit.get(limit.id, {})
