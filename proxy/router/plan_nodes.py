"""The routers, splitters and resolvers of a plan (an upstream's discovery chain), compiled for matching. Pure.

Each node is compiled once, when it is first needed, however many routes lead to it.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import accumulate

from proxy.clusters.balancer import Balancer
from proxy.matching.conditions import Conditions, DecodedRequest, route_shortlist
from proxy.message.head import RequestView
from proxy.router.request_hash import sticky_position
from proxy.router.route import Destination
from raftstate.model.proxy.plan import Plan, ResolverNode, Route, RouterNode, Split, SplitterNode, Sticky


class Weights:
    """Picks a list index by weight."""

    def __init__(self, weights: list[float]) -> None:
        self._bounds = list(accumulate(weights))
        self.count = len(weights)

    def pick(self, random: Callable[[], float]) -> int:
        """Return a random index."""
        if self.count == 1:
            return 0
        return self.at(random())

    def at(self, position: float) -> int:
        """Return the index at a position from 0 to 1, where the weights lie side by side in their order."""
        return min(bisect_right(self._bounds, position * self._bounds[-1]), self.count - 1)


class WeightedDestination:
    """A destination, with the split that leads there if there is one."""

    def __init__(self, destination: Destination, split: Split | None) -> None:
        self.destination = destination
        self.split = split


class Splitter:
    """A compiled service-splitter. A resolver is represented as a splitter with one destination."""

    def __init__(self, destinations: list[WeightedDestination], name: str = "", sticky: Sticky | None = None) -> None:
        self._name = name
        self._sticky = sticky
        self.destinations = destinations
        self._weights = Weights([item.split.weight if item.split is not None else 100.0 for item in destinations])

    def pick(self, random: Callable[[], float], view: RequestView | None, client: str) -> WeightedDestination:
        """Return the destination for a client's request, or for its TCP connection if ``view`` is None."""
        if self._sticky is not None:
            position = sticky_position(self._sticky, self._name, view, client)
            if position is not None:
                return self.destinations[self._weights.at(position)]
        return self.destinations[self._weights.pick(random)]


class CompiledRouter:
    """A compiled service-router."""

    def __init__(self, node: RouterNode) -> None:
        if not node.routes:
            raise ValueError("a router has no route")
        self.node = node
        self._routes = node.routes
        self._conditions = [Conditions(route.match) for route in node.routes]
        self._shortlist = route_shortlist([route.match for route in node.routes])
        self._all_positions = list(range(len(node.routes)))
        self.unconditional = self._conditions[0].always
        """Whether every request takes the first route."""

    def match(self, view: RequestView | None) -> Route:
        """Return the first route that a request matches. A TCP connection gets the last route, the catch-all."""
        if view is not None:
            if self.unconditional:
                return self._routes[0]
            request = DecodedRequest(view)
            for position in self._all_positions if self._shortlist is None else self._shortlist.positions([request]):
                if self._conditions[position].matches(request):
                    return self._routes[position]
        return self._routes[-1]

    def match_any(self, spellings: list[DecodedRequest]) -> Route:
        """Return the first route that matches any of a request's spellings (its percent-encoded variants)."""
        for position in self._all_positions if self._shortlist is None else self._shortlist.positions(spellings):
            if self._conditions[position].matches_any(spellings):
                return self._routes[position]
        return self._routes[-1]


class PlanNodes:
    """The nodes of one plan. Methods raise :class:`ValueError` for a node or target that the plan lacks."""

    def __init__(self, plan: Plan, balancers: Mapping[str, Balancer], before: PlanNodes | None = None) -> None:
        """``before``: the previous plan's nodes. Unchanged routers keep their compiled expressions."""
        self._plan = plan
        self._balancers = balancers
        self._splitters: dict[str, Splitter] = {}
        self._destinations: dict[str, Destination] = {}
        previous = before._routers if before is not None else {}
        self._routers: dict[str, CompiledRouter] = {
            name: item for name, item in previous.items() if item.node == plan.nodes.get(name)
        }

    def router(self, name: str) -> CompiledRouter | None:
        """Return the compiled router of that name; None if the node is not a router."""
        router = self._routers.get(name)
        if router is None and name not in self._splitters:
            node = self._plan.nodes.get(name)
            if isinstance(node, RouterNode):
                router = self._routers[name] = CompiledRouter(node)
        return router

    def splitter(self, name: str) -> Splitter:
        """Return the compiled splitter or resolver of that name."""
        splitter = self._splitters.get(name)
        if splitter is None:
            node = self._plan.nodes.get(name)
            if isinstance(node, SplitterNode):
                splitter = Splitter(
                    [WeightedDestination(self._destination(split.next_node), split) for split in node.splits],
                    name,
                    node.sticky or None,
                )
            else:
                splitter = Splitter([WeightedDestination(self._destination(name), None)])
            self._splitters[name] = splitter
        return splitter

    def _destination(self, name: str) -> Destination:
        destination = self._destinations.get(name)
        if destination is None:
            node = self._plan.nodes.get(name)
            if not isinstance(node, ResolverNode):
                raise ValueError(f"the plan has no resolver {name!r}")
            targets = (node.target, *node.failover)
            if missing := [target for target in targets if target not in self._balancers]:
                raise ValueError(f"the plan has no target {missing[0]!r}")
            description = ", ".join(
                self._plan.targets[target].description for target in targets if target in self._plan.targets
            )
            balancers = tuple(self._balancers[target] for target in targets)
            first = self._plan.targets.get(node.target)
            service, protocol = (first.service, first.protocol) if first is not None else ("", "")
            destination = self._destinations[name] = Destination(balancers, node, description, service, protocol)
        return destination
