"""Routing: from a service's plan to the instances that a connection or request may go to. Pure.

Sources: Consul's service-router, service-splitter and service-resolver; where they are silent, what Envoy does with
Consul's configuration of it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate

from proxy.clusters.balancer import Balancer
from proxy.matching.conditions import Conditions, DecodedRequest
from proxy.message.head import RequestView
from proxy.router.route import Destination, PlanRoute
from raftstate.model.plan import (
    Plan,
    ResolverNode,
    Route,
    RouterNode,
    Split,
    SplitterNode,
)


class _Shares:
    """Routes with their shares of the calls."""

    def __init__(self, ways: Sequence[tuple[float, PlanRoute]]) -> None:
        self._ways = tuple(way for _, way in ways)
        self._bounds = tuple(accumulate(weight for weight, _ in ways))

    def take(self, random: Callable[[], float]) -> PlanRoute:
        if len(self._ways) == 1:
            return self._ways[0]
        at = bisect_right(self._bounds, random() * self._bounds[-1])
        return self._ways[min(at, len(self._ways) - 1)]


class Routing:
    """A plan with the balancers of its targets."""

    def __init__(self, plan: Plan, balancers: Mapping[str, Balancer], random: Callable[[], float]) -> None:
        """Raises :class:`ValueError` when the plan refers to a missing node or target."""
        self._plan, self._balancers, self._random = plan, balancers, random
        self._destinations: dict[str, Destination] = {}
        self.asks_tokens = False
        """Whether a route asks for tokens."""
        start = plan.nodes.get(plan.start)
        if isinstance(start, RouterNode):
            if not start.routes:
                raise ValueError("a router has no route")
            self._routes = [(Conditions(route.match), self._shares(route.next_node, route)) for route in start.routes]
            self.asks_tokens = any(route.jwt is not None for route in start.routes)
            self._last = self._routes[-1][1]
        else:
            self._routes = []
            self._last = self._shares(plan.start, None)

    def connection(self) -> PlanRoute:
        """Return the route of a connection: the last one, which requires nothing of a request."""
        return self._last.take(self._random)

    def request(self, asked: RequestView) -> PlanRoute:
        """Return the route of a request."""
        if self._routes:
            conditions, shares = self._routes[0]
            if conditions.always:
                return shares.take(self._random)
            request = DecodedRequest(asked)
            for conditions, shares in self._routes:
                if conditions.hold(request):
                    return shares.take(self._random)
        return self._last.take(self._random)

    def _shares(self, name: str, route: Route | None) -> _Shares:
        node = self._plan.nodes.get(name)
        if isinstance(node, SplitterNode):
            return _Shares(
                [(one.weight, _route(self._destination(one.next_node), route, one)) for one in node.splits]
            )
        return _Shares([(1.0, _route(self._destination(name), route, None))])

    def _destination(self, name: str) -> Destination:
        found = self._destinations.get(name)
        if found is None:
            node = self._plan.nodes.get(name)
            if not isinstance(node, ResolverNode):
                raise ValueError(f"the plan has no resolver {name!r}")
            targets = (node.target, *node.failover)
            if missing := [target for target in targets if target not in self._balancers]:
                raise ValueError(f"the plan has no target {missing[0]!r}")
            named = ", ".join(self._plan.targets[target].named for target in targets if target in self._plan.targets)
            balancers = tuple(self._balancers[target] for target in targets)
            first = self._plan.targets.get(node.target)
            service, protocol = (first.service, first.protocol) if first is not None else ("", "")
            found = self._destinations[name] = Destination(balancers, node, named, service, protocol)
        return found


def route_of(plan: Plan, asked: RequestView | None) -> Route | None:
    """Return the route that a request takes, without one that of a connection; None if the plan has no router."""
    start = plan.nodes.get(plan.start)
    if not isinstance(start, RouterNode) or not start.routes:
        return None
    if asked is not None:
        request = DecodedRequest(asked)
        for route in start.routes:
            if Conditions(route.match).hold(request):
                return route
    return start.routes[-1]


def _route(destination: Destination, rule: Route | None, split: Split | None) -> PlanRoute:
    route = PlanRoute(destination)
    if rule is not None:
        route.add_rule(rule)
    if split is not None:
        route.add_header_changes(split.request_headers, split.response_headers)
    return route
