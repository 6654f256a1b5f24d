"""Distinguishes client errors caused by a route change from requests for paths that never existed.

A 404 is attributed to a change if an earlier version of a route matches the request, and that route's service has
responded successfully to similar requests: those with the same first path segment and the same kind (gRPC, gRPC-Web
or plain HTTP). Any other client error is attributed to a change only if, in addition, the request is forwarded
differently than before and no similar request has succeeded since. A new protocol for a service counts as a change to
its routes.

Pure: the time is passed in.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import islice

from proxy.matching.conditions import DecodedRequest
from proxy.message.head import RequestView
from proxy.router.route_index import IndexedMatch, RouteIndex
from raftstate.model.proxy.observations import REGRESSION_S
from raftstate.model.proxy.plan import GatewayRoute, Plan, precedence
from raftstate.model.values.keyed_changes import changed_items

PATHS_MAX, VERSIONS_MAX = 2048, 256
ROUTE_VERSIONS_MAX = 8
"""How many earlier versions of one route a request is compared with."""
SEGMENT_BYTES = 64
SAMPLES_MAX = 50
"""How many successful requests are sampled in each batch. This limits the overhead on a busy listener."""
FAILING_SAMPLES_MAX = 2000
"""The batch size while 4xx responses are being attributed to a change. It is larger because missing a successful
request would then cause a false alarm."""

_Group = tuple[bytes, str]
"""A request's first path segment and its kind."""
_Move = tuple[str, str, str, _Group]
"""A retired version, the current route, the destination's protocol, and the request's group."""


@dataclass
class _Version:
    """A retired version of a route."""

    key: str
    name: str
    route: GatewayRoute
    protocols: Mapping[str, str]
    """The protocols of its services at that time."""
    retired_at: float

    @cached_property
    def index(self) -> RouteIndex:
        index = RouteIndex()
        index.update({self.name: self.route})
        return index


class RouteHistory:
    """The recently replaced or removed routes of one listener, and the paths that have worked."""

    def __init__(self, current_match: Callable[[DecodedRequest], IndexedMatch | None]) -> None:
        """``current_match`` looks a request up in the listener's current routes."""
        self._current_match = current_match
        self._routes: Mapping[str, GatewayRoute] = {}
        self._protocols: Mapping[str, str] = {}
        """By service."""
        self._successful_paths: dict[tuple[str, str, _Group], None] = {}
        """Each service, protocol and group that has had a successful response, most recent last."""
        self._retired: dict[str, _Version] = {}
        """By key, oldest first."""
        self._versions = self._samples = 0
        self._index: RouteIndex | None = None
        """An index of the retired routes, built on demand."""
        self._changed_at = 0.0
        self._is_failing = False
        """Whether a 4xx was attributed to a change during this batch of samples."""
        self._samples_max = SAMPLES_MAX
        self._successful_forwarding: dict[_Move, object] = {}
        """The forwarding settings with which requests succeed."""
        self._pair_indexes: dict[tuple[str, str], RouteIndex] = {}
        """An index for each pair of a retired version and a current route, built on demand."""

    def record_success(self, service: str, request: RequestView, started: float) -> bool:
        """Record a request that got a status below 400. Return whether more samples are wanted."""
        if (
            self._retired
            and started >= self._changed_at
            and (rerouting := self._rerouting(service, request, started)) is not None
        ):
            self._successful_forwarding[rerouting[0]] = rerouting[1]
            if len(self._successful_forwarding) > PATHS_MAX:
                del self._successful_forwarding[next(iter(self._successful_forwarding))]
        key = (service, self._protocols.get(service, ""), _group(request))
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

    def update(self, plan: Plan, now: float) -> None:
        """Apply the listener's current routes, and the protocols of their services."""
        before, self._routes = self._routes, plan.http_routes
        protocols = self._protocols
        self._protocols = {target.service: target.protocol or "http" for target in plan.targets.values()}
        if not self._successful_paths:
            return
        changed = before.keys() & changed_items(before, self._routes).keys()
        if redeclared := {name for name, old in protocols.items() if self._protocols.get(name, old) != old}:
            changed |= {name for name, route in before.items() if _services(route) & redeclared}
        if not changed:
            return
        self._changed_at, self._pair_indexes = now, {}
        served = {service for service, _, _ in self._successful_paths}
        for name in sorted(changed):
            if (services := _services(before[name])) & served:
                self._versions += 1
                key, former = str(self._versions), {service: protocols.get(service, "") for service in services}
                self._retired[key], self._index = _Version(key, name, before[name], former, now), None
        self._expire(now)

    def former_route(self, request: RequestView, now: float) -> str:
        """Return the route that served a request before a recent change; empty if there is none."""
        return next((version.name for version, _ in self._former_matches(request, now)), "")

    def changed_entry_for(self, service: str, request: RequestView, now: float) -> tuple[str, ...]:
        """Return the entry whose change explains a client error for a request to ``service``; empty if none does."""
        rerouting = self._rerouting(service, request, now) if self._retired else None
        if rerouting is None or self._successful_forwarding.get(rerouting[0]) == rerouting[1]:
            return ()
        self._is_failing = True
        key, _, protocol, _ = rerouting[0]
        version = self._retired[key]
        if version.protocols.get(service, protocol) != protocol:
            return "service-defaults", service
        return "http-route", version.name

    def _rerouting(self, service: str, request: RequestView, now: float) -> tuple[_Move, object] | None:
        """If a change altered how a request is forwarded, return its history key and the current forwarding."""
        for version, former in self._former_matches(request, now):
            decoded = DecodedRequest(request)
            if (current := self._current_match(decoded)) is None:
                return None
            forwarding = _forwarding(current, self._protocols)
            is_different = forwarding != _forwarding(former, version.protocols)
            if is_different and self._took_precedence(version, current.route, decoded):
                return (version.key, current.route, self._protocols.get(service, ""), _group(request)), forwarding
        return None

    def _took_precedence(self, version: _Version, route: str, request: DecodedRequest) -> bool:
        """Whether a retired version matches a request at least as specifically as the route that serves it."""
        if version.name == route or route not in self._routes:
            return version.name == route
        if (index := self._pair_indexes.get((version.key, route))) is None:
            if len(self._pair_indexes) >= VERSIONS_MAX:
                self._pair_indexes.clear()
            index = self._pair_indexes[version.key, route] = RouteIndex()
            index.update({"": version.route, route: self._routes[route]})  # the empty name wins a tie
        match = index.find(request)
        return match is not None and not match.route

    def _former_matches(self, request: RequestView, now: float) -> Iterator[tuple[_Version, IndexedMatch]]:
        """Yield the retired versions of the request's route whose service has served its group, newest first."""
        self._expire(now)
        if not self._retired:
            return
        if self._index is None:
            self._index = RouteIndex()
            self._index.update({key: version.route for key, version in self._retired.items()})
        decoded = DecodedRequest(request)
        if (best := self._index.find(decoded)) is None:
            return
        group, found = _group(request), self._retired[best.route]
        others = (item for item in reversed(self._retired.values()) if item.name == found.name and item is not found)
        for version in sorted((found, *islice(others, ROUTE_VERSIONS_MAX - 1)), key=lambda item: -item.retired_at):
            match = version.index.find(decoded)
            if match is None or precedence(match.match) != precedence(best.match):
                continue  # a more specific rule served the request
            if any(
                (backend.service, version.protocols[backend.service], group) in self._successful_paths
                for backend in match.rule.backends
            ):
                yield version, match

    def _expire(self, now: float) -> None:
        while self._retired:
            oldest = next(iter(self._retired))
            if len(self._retired) <= VERSIONS_MAX and now - self._retired[oldest].retired_at < REGRESSION_S:
                return
            del self._retired[oldest]
            self._index = None


def _services(route: GatewayRoute) -> set[str]:
    return {backend.service for rule in route.rules for backend in rule.backends}


def _forwarding(match: IndexedMatch, protocols: Mapping[str, str]) -> object:
    """Return the settings that determine which service gets a request, and with what protocol, path and headers."""
    rule = match.rule
    rewrites = [(item.host_rewrite, item.path_rewrite, item.prefix_rewrite) for item in rule.all_filters]
    rewrites = [item for item in (*rewrites, ("", None, rule.action.prefix_rewrite)) if any(item)]
    services = {item.service: (protocols.get(item.service, ""), item.request_headers) for item in rule.backends}
    prefix = match.match.path_prefix if rewrites else ""
    return services, rewrites, prefix, rule.action.request_headers, rule.action.grpc_web


def _group(request: RequestView) -> _Group:
    segment = request.target[1:SEGMENT_BYTES].partition(b"?")[0].partition(b"/")[0]
    content_type = request.headers.first(b"content-type") or b""
    if not content_type.startswith(b"application/grpc"):
        return segment, "http"
    return segment, "grpc-web" if content_type.startswith(b"application/grpc-web") else "grpc"
