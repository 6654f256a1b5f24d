"""Distinguishes requests that have started to be rejected from ordinary 404s and 401s.

Requests are grouped by host, method, first path segment, and whether they have credentials; CORS preflights also by
their origin. A group has *regressed* if it used to succeed, and its current run of 4xx responses is too long to be
chance, given its earlier outcomes.

At a gateway, clients can send anything, so a 4xx counts only if the identical ``GET``, ``HEAD`` or ``OPTIONS``
has succeeded. A 429, or a 401 to a request with credentials, never counts there, because it concerns only one client.
These restrictions do not apply if the gateway itself rejects the request, and its settings have changed since the
group last succeeded.

Each endpoint within a group is tracked too, so that one can regress while the others work. Fewer clients use an
endpoint, so only statuses that rarely depend on a request's content count for it. At a gateway, this also covers the
other methods, if a client with the same credentials and user agent has succeeded at the endpoint.

Pure: the time is passed in.
"""

import msgspec

from proxy.message.head import RequestHead
from raftstate.model.proxy.observations import REGRESSION_S
from raftstate.model.values.endpoints import PATH_CHARS, endpoint_of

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
ENDPOINT_STATUSES = frozenset({403, 404, 405, 406, 408, 410, 411, 413, 414, 415, 431})
"""The statuses that count for a single endpoint. An abandoned request counts as a 408."""
OBJECT_STATUSES, OBJECTS_MIN = (403, 404, 410), 3
"""These may concern one object. If the target has an ID or a query, this many different targets must fail."""
_READS = (b"GET", b"HEAD", b"OPTIONS")

_Key = tuple[bytes, bytes, bytes, bool, bytes]
"""Host, method, first path segment or endpoint, whether the request has credentials, and a preflight's origin."""


class _Group(msgspec.Struct):
    outcomes: int = 0
    """One bit for each request before the current run, set if it succeeded. The lowest is the most recent."""
    size: int = 0
    """The number of requests in ``outcomes``."""
    run: int = 0
    """The number of failures since the last success."""
    since: float = 0.0
    last: float = 0.0
    succeeded_at: float = 0.0
    targets: tuple[int, ...] = ()
    """The hashes of up to `OBJECTS_MIN` different targets in the current run."""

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


class _Groups:
    """A bounded table of groups."""

    def __init__(self) -> None:
        self.served: dict[_Key, _Group] = {}
        """Only groups that have succeeded, least recently used first."""
        self.failing: dict[_Key, _Group] = {}
        """The groups whose last request failed. While there is one, no success may be missed."""
        self._never_served: dict[tuple[str, _Key], None] = {}
        """Groups that a service has only ever rejected. Successes at another service do not change that."""

    def succeed(self, service: str, key: _Key, now: float) -> None:
        group = self.served[key] = self.served.pop(key) if key in self.served else _Group()
        group.succeed()
        group.succeeded_at = max(group.succeeded_at, now)
        self.failing.pop(key, None)
        self._never_served.pop((service, key), None)
        if len(self.served) > GROUPS_MAX:
            self.forget(next(iter(self.served)))

    def forget(self, key: _Key) -> None:
        self.served.pop(key, None)
        self.failing.pop(key, None)

    def fail(self, service: str, key: _Key, now: float, *, counts: bool) -> _Group | None:
        """Extend a group's run and return the group, if the failure counts and the service has served the group."""
        if (group := self.served.get(key)) is None or (service, key) in self._never_served:
            self._never_served[service, key] = None
            if len(self._never_served) > GROUPS_MAX:
                del self._never_served[next(iter(self._never_served))]
            return None
        if not counts:
            return None
        if key not in self.failing:
            self.failing[key], group.since, group.targets = group, now, ()
        group.run, group.last = group.run + 1, now
        return group

    def end_idle_runs(self, now: float) -> None:
        for key in [key for key, group in self.failing.items() if now - group.last > IDLE_S]:
            self.failing.pop(key).run = 0


class RequestHistory:
    """The recent outcomes of the requests to one upstream or listener."""

    def __init__(self, *, is_ingress: bool) -> None:
        self._is_ingress = is_ingress
        self._groups, self._endpoints = _Groups(), _Groups()
        self._watched: dict[_Key, _Key] = {}
        """For each failing endpoint, its group."""
        self._watched_groups: set[_Key] = set()
        """Beyond the sample, only the successes of these groups need their endpoint to be computed."""
        self._fingerprints: dict[int, None] = {}
        """At a gateway: the hashes of successful requests."""
        self._succeeded_at: dict[str, float] = {}
        """The time of each service's last successful request."""
        self._samples = 0

    def record_success(self, service: str, request: RequestHead, now: float) -> bool:
        """Record a request that got a status below 400. Return whether more samples are wanted."""
        key = _key(request)
        self._groups.succeed(service, key, now)
        self._succeeded_at[service] = now
        self._samples += 1
        is_sampled = self._samples <= SAMPLES_MAX
        if is_sampled or key in self._watched_groups:
            endpoint = _endpoint_key(key, request)
            self._endpoints.succeed(service, endpoint, now)
            if request.method == b"DELETE" and b"*" not in endpoint[2]:  # from now on, a 404 is expected
                for method in (b"GET", b"HEAD", b"DELETE"):
                    self._endpoints.forget((key[0], method, endpoint[2], key[3], key[4]))
            if self._is_ingress and is_sampled:
                self._fingerprints[_fingerprint(request, endpoint)] = None
                if len(self._fingerprints) > REQUESTS_MAX:
                    del self._fingerprints[next(iter(self._fingerprints))]
        return self._samples < SAMPLES_MAX or self.is_failing

    def succeeded_until(self, request: RequestHead, changed_at: float) -> bool:
        """Whether a request's group succeeded shortly before a change, but not since."""
        group = self._groups.served.get(_key(request))
        return group is not None and 0 <= changed_at - group.succeeded_at < REGRESSION_S

    def record_failure(
        self, service: str, request: RequestHead, status: int, now: float, *, follows_change: bool = False
    ) -> bool:
        """Record a 4xx response. Return whether the request's group or endpoint has regressed.

        If the service still serves other requests, the path was probably removed on purpose, and it counts as
        regressed for only `REGRESSION_S`.
        """
        key = _key(request)
        endpoint = _endpoint_key(key, request)
        is_trusted = not self._is_ingress or follows_change
        is_known = is_trusted or _fingerprint(request, endpoint) in self._fingerprints
        is_personal = status == 429 or (status == 401 and key[3])
        counts = is_trusted or (is_known and request.method in _READS and not is_personal)
        has_regressed = self._is_reported(service, self._groups.fail(service, key, now, counts=counts), now)
        if status not in ENDPOINT_STATUSES or not is_known:
            return has_regressed
        if (group := self._endpoints.fail(service, endpoint, now, counts=True)) is None:
            return has_regressed
        self._watched[endpoint] = key
        self._watched_groups.add(key)
        if status in OBJECT_STATUSES and (b"*" in endpoint[2] or b"?" in request.target):
            if len(group.targets) < OBJECTS_MIN and hash(request.target) not in group.targets:
                group.targets += (hash(request.target),)
            if len(group.targets) < OBJECTS_MIN:
                return has_regressed
        return has_regressed or self._is_reported(service, group, now)

    def _is_reported(self, service: str, group: _Group | None, now: float) -> bool:
        if group is None or not group.has_regressed():
            return False
        return now - group.since <= REGRESSION_S or now - self._succeeded_at.get(service, 0.0) >= IDLE_S

    @property
    def is_failing(self) -> bool:
        """Whether the last request of some group or endpoint has failed."""
        return bool(self._groups.failing or self._endpoints.failing)

    def tick(self, now: float) -> None:
        """Accept another batch of samples, and forget runs that have stopped."""
        self._samples = 0
        self._groups.end_idle_runs(now)
        self._endpoints.end_idle_runs(now)
        if self._watched:
            self._watched = {endpoint: self._watched[endpoint] for endpoint in self._endpoints.failing}
            self._watched_groups = set(self._watched.values())
        if len(self._succeeded_at) > GROUPS_MAX:
            self._succeeded_at = {name: at for name, at in self._succeeded_at.items() if now - at < IDLE_S}


def _key(request: RequestHead) -> _Key:
    segment = request.target[1:PART_BYTES].partition(b"?")[0].partition(b"/")[0]
    headers = request.headers
    has_credentials = headers.first(b"authorization") is not None or headers.first(b"cookie") is not None
    origin = (headers.first(b"origin") or b"")[:PART_BYTES] if request.method == b"OPTIONS" else b""
    return request.authority[:PART_BYTES], request.method[:PART_BYTES], segment, has_credentials, origin


def _endpoint_key(key: _Key, request: RequestHead) -> _Key:
    target = request.target[:PATH_CHARS]
    path = target if request.grpc else endpoint_of(target.decode("latin-1")).encode("latin-1")
    return key[0], key[1], path, key[3], key[4]


def _fingerprint(request: RequestHead, endpoint: _Key) -> int:
    headers = request.headers
    credentials = headers.first(b"authorization"), headers.first(b"cookie")
    if request.method not in _READS:
        return hash((endpoint, credentials, headers.first(b"user-agent")))
    return hash((request.method == b"OPTIONS", request.authority, request.target, credentials))
