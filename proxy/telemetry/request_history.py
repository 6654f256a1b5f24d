"""Distinguishes requests that have started to be rejected from ordinary 404s and 401s.

Requests are grouped by host, method, first path segment, and whether they have credentials; CORS preflights also by
their origin. A group has *regressed* if it used to succeed, and its current run of 4xx responses is too long to be
chance, given its earlier outcomes.

At a gateway, clients can send anything, so a 4xx counts only if the identical ``GET``, ``HEAD`` or ``OPTIONS``
has succeeded. A 429, or a 401 to a request with credentials, never counts there, because it concerns only one client.
These restrictions do not apply if the gateway itself rejects the request, and its settings have changed since the
group last succeeded.

Pure: the time is passed in.
"""

from __future__ import annotations

from dataclasses import dataclass

from proxy.message.head import RequestHead
from raftstate.model.observations import REGRESSION_S

GROUPS_MAX, REQUESTS_MAX = 512, 2048
PART_BYTES = 64
SAMPLES_MAX = 50
"""How many successful requests are sampled per tick, unless a group is failing."""
OUTCOMES = 32
SUCCESSES_MIN, SUCCESS_SHARE_MIN = 3, 0.25
"""The minimum number and fraction of successes among its last `OUTCOMES` requests for a group to count as working."""
CHANCE_MAX = 1e-6
"""A run of failures is a regression if it is less likely than this, given the group's earlier success rate."""
RUN_S_MIN = 2.0
"""A run of failures must last this long to be a regression."""
IDLE_S = 60.0
"""A run of failures starts over after a pause of this length."""

_Key = tuple[bytes, bytes, bytes, bool, bytes]
"""Host, method, first path segment, whether the request has credentials, and the origin of a preflight."""


@dataclass(slots=True)
class _Group:
    outcomes: int = 0
    """One bit for each request before the current run, set if it succeeded. The lowest is the most recent."""
    size: int = 0
    """The number of requests in ``outcomes``."""
    run: int = 0
    """The number of failures since the last success."""
    since: float = 0.0
    last: float = 0.0
    succeeded_at: float = 0.0

    def has_regressed(self) -> bool:
        successes = self.outcomes.bit_count()
        if successes < max(SUCCESSES_MIN, SUCCESS_SHARE_MIN * self.size) or self.last - self.since < RUN_S_MIN:
            return False
        return (1 - successes / (self.size + 2)) ** self.run < CHANCE_MAX

    def succeed(self) -> None:
        # An outage says nothing about how often requests ordinarily fail.
        failures = min(self.run, OUTCOMES) if self.run and not self.has_regressed() else 0
        self.outcomes = (self.outcomes << (failures + 1) | 1) % (1 << OUTCOMES)
        self.size, self.run = min(self.size + failures + 1, OUTCOMES), 0


class RequestHistory:
    """The recent outcomes of the requests to one upstream or listener."""

    def __init__(self, *, is_ingress: bool) -> None:
        self._is_ingress = is_ingress
        self._groups: dict[_Key, _Group] = {}
        """Only groups that have succeeded, least recently used first."""
        self._failing: dict[_Key, _Group] = {}
        """The groups whose last request failed. While there is one, no success may be missed."""
        self._fingerprints: dict[int, None] = {}
        """At a gateway: the hashes of successful requests."""
        self._never_served: dict[tuple[str, _Key], None] = {}
        """Groups that a service has only ever rejected. Successes at another service do not change that."""
        self._succeeded_at: dict[str, float] = {}
        """The time of each service's last successful request."""
        self._samples = 0

    def record_success(self, service: str, request: RequestHead, now: float) -> bool:
        """Record a request that got a status below 400. Return whether more samples are wanted."""
        key = _key(request)
        group = self._groups[key] = self._groups.pop(key) if key in self._groups else _Group()
        group.succeed()
        group.succeeded_at = max(group.succeeded_at, now)
        self._failing.pop(key, None)
        self._never_served.pop((service, key), None)
        self._succeeded_at[service] = now
        if len(self._groups) > GROUPS_MAX:
            oldest = next(iter(self._groups))
            del self._groups[oldest]
            self._failing.pop(oldest, None)
        self._samples += 1
        if self._is_ingress and self._samples <= SAMPLES_MAX and request.method in (b"GET", b"HEAD", b"OPTIONS"):
            self._fingerprints[_fingerprint(request)] = None
            if len(self._fingerprints) > REQUESTS_MAX:
                del self._fingerprints[next(iter(self._fingerprints))]
        return self._samples < SAMPLES_MAX or bool(self._failing)

    def succeeded_until(self, request: RequestHead, changed_at: float) -> bool:
        """Whether a request's group succeeded shortly before a change, but not since."""
        group = self._groups.get(_key(request))
        return group is not None and 0 <= changed_at - group.succeeded_at < REGRESSION_S

    def record_failure(
        self, service: str, request: RequestHead, status: int, now: float, *, follows_change: bool = False
    ) -> bool:
        """Record a 4xx response. Return whether the request's group has regressed.

        If the service still serves other requests, the path was probably removed on purpose, and its group counts as
        regressed for only `REGRESSION_S`.
        """
        key = _key(request)
        if (group := self._groups.get(key)) is None or (service, key) in self._never_served:
            self._never_served[service, key] = None
            if len(self._never_served) > GROUPS_MAX:
                del self._never_served[next(iter(self._never_served))]
            return False
        if (
            self._is_ingress
            and not follows_change
            and (status == 429 or (status == 401 and key[3]) or _fingerprint(request) not in self._fingerprints)
        ):
            return False
        if key not in self._failing:
            self._failing[key], group.since = group, now
        group.run, group.last = group.run + 1, now
        is_retired = now - group.since > REGRESSION_S and now - self._succeeded_at.get(service, 0.0) < IDLE_S
        return group.has_regressed() and not is_retired

    @property
    def is_failing(self) -> bool:
        """Whether the last request of some group has failed."""
        return bool(self._failing)

    def tick(self, now: float) -> None:
        """Accept another batch of samples, and forget runs that have stopped."""
        self._samples = 0
        for key in [key for key, group in self._failing.items() if now - group.last > IDLE_S]:
            self._failing.pop(key).run = 0
        if len(self._succeeded_at) > GROUPS_MAX:
            self._succeeded_at = {name: at for name, at in self._succeeded_at.items() if now - at < IDLE_S}


def _key(request: RequestHead) -> _Key:
    segment = request.target[1:PART_BYTES].partition(b"?")[0].partition(b"/")[0]
    headers = request.headers
    has_credentials = headers.first(b"authorization") is not None or headers.first(b"cookie") is not None
    origin = (headers.first(b"origin") or b"")[:PART_BYTES] if request.method == b"OPTIONS" else b""
    return request.authority[:PART_BYTES], request.method[:PART_BYTES], segment, has_credentials, origin


def _fingerprint(request: RequestHead) -> int:
    headers = request.headers
    credentials = headers.first(b"authorization"), headers.first(b"cookie")
    return hash((request.method == b"OPTIONS", request.authority, request.target, credentials))
