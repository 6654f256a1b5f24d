"""Distinguishes 404s caused by a route change from requests for paths that never existed.

A 404 is attributed to a change if an earlier version of a route matches the request, and that route's service has
responded successfully under the same first path segment. Pure: times are arguments.
"""

from __future__ import annotations

from collections.abc import Mapping

from proxy.matching.conditions import DecodedRequest
from proxy.message.head import RequestView
from proxy.router.route_index import RouteIndex
from raftstate.model.keyed_changes import changed_items
from raftstate.model.observations import REGRESSION_S
from raftstate.model.plan import GatewayRoute

PATHS_MAX, VERSIONS_MAX = 2048, 256
SEGMENT_BYTES = 64
SAMPLES_MAX = 50
"""How many successful requests are recorded at a time, so that a busy listener pays little for its history."""


class RouteHistory:
    """The recently replaced or removed routes of one listener, and the paths that have worked."""

    def __init__(self) -> None:
        self._routes: Mapping[str, GatewayRoute] = {}
        self._served: dict[tuple[str, bytes], None] = {}
        """Services and first path segments, the most recent last."""
        self._retired: dict[str, tuple[str, GatewayRoute, float]] = {}
        """By a unique key: a route's name, its earlier version, and when that was replaced. The oldest first."""
        self._versions = self._samples = 0
        self._index: RouteIndex | None = None
        """An index of the retired routes, built on demand."""

    def record_success(self, service: str, target: bytes) -> bool:
        """Record a request that got a status below 400. Return whether more samples are wanted."""
        key = (service, _first_segment(target))
        self._served.pop(key, None)
        self._served[key] = None
        if len(self._served) > PATHS_MAX:
            del self._served[next(iter(self._served))]
        self._samples += 1
        return self._samples < SAMPLES_MAX

    def resume_sampling(self) -> None:
        """Accept another batch of samples."""
        self._samples = 0

    def update(self, routes: Mapping[str, GatewayRoute], now: float) -> None:
        """Apply the listener's current routes."""
        before, self._routes = self._routes, routes
        if not self._served or not (changed := before.keys() & changed_items(before, routes).keys()):
            return
        services = {service for service, _ in self._served}
        for name in sorted(changed):
            if any(backend.service in services for rule in before[name].rules for backend in rule.backends):
                self._versions += 1
                self._retired[str(self._versions)], self._index = (name, before[name], now), None
        self._expire(now)

    def former_route(self, request: RequestView, now: float) -> str:
        """Return the route that served a request before a recent change; empty if there is none."""
        self._expire(now)
        if not self._retired:
            return ""
        if self._index is None:
            self._index = RouteIndex()
            self._index.update({key: route for key, (_, route, _) in self._retired.items()})
        match, segment = self._index.find(DecodedRequest(request)), _first_segment(request.target)
        if match is None or not any((backend.service, segment) in self._served for backend in match.rule.backends):
            return ""
        return self._retired[match.route][0]

    def _expire(self, now: float) -> None:
        while self._retired:
            oldest = next(iter(self._retired))
            if len(self._retired) <= VERSIONS_MAX and now - self._retired[oldest][2] < REGRESSION_S:
                return
            del self._retired[oldest]
            self._index = None


def _first_segment(target: bytes) -> bytes:
    return target[1:SEGMENT_BYTES].partition(b"?")[0].partition(b"/")[0]
