"""Distinguishes client errors caused by a route change from requests for paths that never existed.

A 404 is attributed to a change if an earlier version of a route matches the request, and that route's service has
responded successfully under the same first path segment. A 4xx from an application is attributed to a change only if,
in addition, the request is forwarded differently than before and no such request has succeeded since.

Pure: the time is passed in.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from proxy.matching.conditions import DecodedRequest
from proxy.message.head import RequestView
from proxy.router.route_index import IndexedMatch, RouteIndex
from raftstate.model.keyed_changes import changed_items
from raftstate.model.observations import REGRESSION_S
from raftstate.model.plan import GatewayRoute

PATHS_MAX, VERSIONS_MAX = 2048, 256
SEGMENT_BYTES = 64
SAMPLES_MAX = 50
"""How many successful requests are sampled in each batch. This limits the overhead on a busy listener."""
FAILING_SAMPLES_MAX = 2000
"""The batch size while 4xx responses are being attributed to a change. It is larger because missing a successful
request would then cause a false alarm."""


class RouteHistory:
    """The recently replaced or removed routes of one listener, and the paths that have worked."""

    def __init__(self, current_match: Callable[[DecodedRequest], IndexedMatch | None]) -> None:
        """``current_match`` looks a request up in the listener's current routes."""
        self._current_match = current_match
        self._routes: Mapping[str, GatewayRoute] = {}
        self._successful_paths: dict[tuple[str, bytes], None] = {}
        """The (service, first path segment) pairs that have had a successful response, most recent last."""
        self._retired: dict[str, tuple[str, GatewayRoute, float]] = {}
        """Earlier route versions as (name, version, time of replacement), each under a unique key, oldest first."""
        self._versions = self._samples = 0
        self._index: RouteIndex | None = None
        """An index of the retired routes, built on demand."""
        self._changed_at = 0.0
        self._is_failing = False
        """Whether a 4xx was attributed to a change during this batch of samples."""
        self._samples_max = SAMPLES_MAX
        self._successful_forwarding: dict[tuple[str, str, bytes], object] = {}
        """The forwarding settings with which requests succeed, by (retired version, current route, first segment)."""
        self._pair_indexes: dict[tuple[str, str], RouteIndex] = {}
        """An index for each pair of a retired version and a current route, built on demand."""

    def record_success(self, service: str, request: RequestView, started: float) -> bool:
        """Record a request that got a status below 400. Return whether more samples are wanted."""
        if (
            self._retired
            and started >= self._changed_at
            and (rerouting := self._rerouting(request, started)) is not None
        ):
            self._successful_forwarding[rerouting[0]] = rerouting[1]
            if len(self._successful_forwarding) > PATHS_MAX:
                del self._successful_forwarding[next(iter(self._successful_forwarding))]
        key = (service, _first_segment(request.target))
        self._successful_paths.pop(key, None)
        self._successful_paths[key] = None
        if len(self._successful_paths) > PATHS_MAX:
            del self._successful_paths[next(iter(self._successful_paths))]
        self._samples += 1
        return self._samples < self._samples_max

    def resume_sampling(self) -> None:
        """Start sampling another batch of successful requests. Called every second."""
        self._samples_max = FAILING_SAMPLES_MAX if self._is_failing else SAMPLES_MAX
        self._samples, self._is_failing = 0, False

    def update(self, routes: Mapping[str, GatewayRoute], now: float) -> None:
        """Apply the listener's current routes."""
        before, self._routes = self._routes, routes
        if not self._successful_paths or not (changed := before.keys() & changed_items(before, routes).keys()):
            return
        self._changed_at, self._pair_indexes = now, {}
        services = {service for service, _ in self._successful_paths}
        for name in sorted(changed):
            if any(backend.service in services for rule in before[name].rules for backend in rule.backends):
                self._versions += 1
                self._retired[str(self._versions)], self._index = (name, before[name], now), None
        self._expire(now)

    def former_route(self, request: RequestView, now: float) -> str:
        """Return the route that served a request before a recent change; empty if there is none."""
        match = self._former_match(request, now)
        return "" if match is None else self._retired[match.route][0]

    def changed_route_for(self, request: RequestView, now: float) -> str:
        """Return the route whose change explains an application's 4xx response; empty if there is none."""
        rerouting = self._rerouting(request, now) if self._retired else None
        if rerouting is None or self._successful_forwarding.get(rerouting[0]) == rerouting[1]:
            return ""
        self._is_failing = True
        return self._retired[rerouting[0][0]][0]

    def _rerouting(self, request: RequestView, now: float) -> tuple[tuple[str, str, bytes], object] | None:
        """If a change altered how a request is forwarded, return its history key and the current forwarding."""
        if (former := self._former_match(request, now)) is None:
            return None
        decoded = DecodedRequest(request)
        current = self._current_match(decoded)
        if current is None or (forwarding := _forwarding(current)) == _forwarding(former):
            return None
        if not self._took_precedence(former.route, current.route, decoded):
            return None
        return (former.route, current.route, _first_segment(request.target)), forwarding

    def _took_precedence(self, version: str, route: str, request: DecodedRequest) -> bool:
        """Whether a retired version matches a request at least as specifically as the route that serves it."""
        name, retired, _ = self._retired[version]
        if name == route or route not in self._routes:
            return name == route
        if (index := self._pair_indexes.get((version, route))) is None:
            if len(self._pair_indexes) >= VERSIONS_MAX:
                self._pair_indexes.clear()
            index = self._pair_indexes[version, route] = RouteIndex()
            index.update({"": retired, route: self._routes[route]})  # the empty name wins a tie
        match = index.find(request)
        return match is not None and not match.route

    def _former_match(self, request: RequestView, now: float) -> IndexedMatch | None:
        self._expire(now)
        if not self._retired:
            return None
        if self._index is None:
            self._index = RouteIndex()
            self._index.update({key: route for key, (_, route, _) in self._retired.items()})
        match, segment = self._index.find(DecodedRequest(request)), _first_segment(request.target)
        if match is None or not any(
            (backend.service, segment) in self._successful_paths for backend in match.rule.backends
        ):
            return None
        return match

    def _expire(self, now: float) -> None:
        while self._retired:
            oldest = next(iter(self._retired))
            if len(self._retired) <= VERSIONS_MAX and now - self._retired[oldest][2] < REGRESSION_S:
                return
            del self._retired[oldest]
            self._index = None


def _forwarding(match: IndexedMatch) -> object:
    """Return the settings that determine which service gets a request, and with what path and headers."""
    rule = match.rule
    rewrites = [(item.host_rewrite, item.path_rewrite, item.prefix_rewrite) for item in rule.all_filters]
    rewrites = [item for item in (*rewrites, ("", None, rule.action.prefix_rewrite)) if any(item)]
    services = {backend.service: backend.request_headers for backend in rule.backends}
    return services, rewrites, match.match.path_prefix if rewrites else "", rule.action.request_headers


def _first_segment(target: bytes) -> bytes:
    return target[1:SEGMENT_BYTES].partition(b"?")[0].partition(b"/")[0]
