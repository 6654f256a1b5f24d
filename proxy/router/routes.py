"""Routing: from a service's plan to the instances that a connection or request may go to. Pure.

Sources: Consul's service-router, service-splitter and service-resolver; where they are silent, what Envoy does with
Consul's configuration of it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple, Protocol

from proxy.clusters.balancer import Balancer, Instance, Key
from proxy.matching.conditions import Asked, Conditions, DecodedRequest, Field
from raftstate.model.jwt import JwtRequirement
from raftstate.model.plan import HeaderChange, Match, Plan, Redirect, ResolverNode, Route, RouterNode, SplitterNode

_RESETS = frozenset(("5xx", "reset", "reset-before-request"))
_STATUSES = {
    "5xx": frozenset(range(500, 600)),
    "gateway-error": frozenset((502, 503, 504)),
    "retriable-4xx": frozenset((409,)),
}
_GRPC_STATUSES = {
    "cancelled": b"1",
    "deadline-exceeded": b"4",
    "resource-exhausted": b"8",
    "internal": b"13",
    "unavailable": b"14",
}


class InstancePicker(Protocol):
    """A balancer, or a destination with failover."""

    def pick(self, now: float, exclude: Collection[Key] = (), hashed: int | None = None) -> Instance | None:
        """Return the instance for the next call; None when there is none outside ``exclude``."""
        ...

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key, if calls may go there."""
        ...

    def why_none(self) -> str:
        """Return why no instance is picked, where none was tried."""
        ...


class Destination:
    """A resolver's target, with the targets that take over when it has no healthy instance."""

    def __init__(
        self, balancers: tuple[Balancer, ...], node: ResolverNode, named: str, service: str, protocol: str
    ) -> None:
        self.balancers = balancers
        self.named = named
        """The targets in words."""
        self.service = service
        """The first target's service."""
        self.protocol = protocol
        """What that speaks, if the plan says so."""
        self.request_timeout_s = node.request_timeout_s
        self.hash_policies = node.balancing.hash_policies

    def pick(self, now: float, exclude: Collection[Key] = (), hashed: int | None = None) -> Instance | None:
        """Return an instance of the first target that has a healthy one; of any target when none has."""
        for balancer in self.balancers:
            if balancer.able(now, exclude):
                return balancer.pick(now, exclude, hashed)
        for balancer in self.balancers:
            if (instance := balancer.pick(now, exclude, hashed)) is not None:
                return instance
        return None

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key, if calls may go there."""
        return next((found for each in self.balancers if (found := each.find(key)) is not None), None)

    def why_none(self) -> str:
        """Return why no instance is picked, where none was tried."""
        any_there = any(balancer.instances for balancer in self.balancers)
        return f"{self.named} has no {'healthy ' if any_there else ''}instance"


class Way(NamedTuple):
    """The plan's settings for one request, except the instance."""

    destination: Destination
    match: Match = Match()
    prefix_rewrite: str = ""
    request_timeout_s: float = 0.0
    attempts_max: int = 0
    """0: not set."""
    idle_timeout_s: float = 0.0
    """Time that neither side may stay silent; 0: not set."""
    retry_statuses: frozenset[int] = frozenset()
    retry_grpc: frozenset[bytes] = frozenset()
    """gRPC statuses to retry, when they come without a response before them."""
    retry_resets: bool = False
    """Whether a request whose connection was lost is retried whatever its method."""
    request_changes: tuple[HeaderChange, ...] = ()
    response_changes: tuple[HeaderChange, ...] = ()
    redirect: Redirect | None = None

    def target(self, target: bytes) -> bytes:
        """Return the target to send, with the prefix rewritten."""
        if not self.prefix_rewrite or target[:1] != b"/":
            return target
        path, mark, query = target.partition(b"?")
        rewrite = self.prefix_rewrite.encode()
        rest = path[len(self.match.path_prefix.encode()) :] if self.match.path_prefix else b""
        if rewrite.endswith(b"/") and rest.startswith(b"/"):
            rest = rest[1:]
        elif rest and not rewrite.endswith(b"/") and not rest.startswith(b"/") and self.match.path_prefix[-1:] == "/":
            rest = b"/" + rest
        return rewrite + rest + mark + query


class _Shares:
    """Routes with their shares of the calls."""

    def __init__(self, ways: Sequence[tuple[float, Way]]) -> None:
        self._ways = tuple(way for _, way in ways)
        self._bounds = tuple(accumulate(weight for weight, _ in ways))

    def take(self, random: Callable[[], float]) -> Way:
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
        self._tokens: list[tuple[JwtRequirement, ...]] = []
        """What each route asks of them."""
        start = plan.nodes.get(plan.start)
        if isinstance(start, RouterNode):
            if not start.routes:
                raise ValueError("a router has no route")
            self._routes = [(Conditions(route.match), self._shares(route.next_node, route)) for route in start.routes]
            self._tokens = [(route.jwt,) if route.jwt is not None else () for route in start.routes]
            self.asks_tokens = any(self._tokens)
            self._last = self._routes[-1][1]
        else:
            self._routes = []
            self._last = self._shares(plan.start, None)

    def connection(self) -> Way:
        """Return the route of a connection: the last one, which requires nothing of a request."""
        return self._last.take(self._random)

    def request(self, asked: Asked) -> Way:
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

    def asked_token(self, asked: Asked) -> tuple[JwtRequirement, ...]:
        """Return what is asked of a request's token by the route that it takes; empty: nothing."""
        request = DecodedRequest(asked)
        for place, (conditions, _) in enumerate(self._routes):
            if conditions.hold(request):
                return self._tokens[place]
        return ()

    def _shares(self, name: str, route: Route | None) -> _Shares:
        node = self._plan.nodes.get(name)
        if isinstance(node, SplitterNode):
            return _Shares(
                [
                    (
                        split.weight,
                        _way(
                            self._destination(split.next_node), route, split.request_headers, split.response_headers
                        ),
                    )
                    for split in node.splits
                ]
            )
        return _Shares([(1.0, _way(self._destination(name), route, HeaderChange(), HeaderChange()))])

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


def route_of(plan: Plan, asked: Asked | None) -> Route | None:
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


def _way(destination: Destination, route: Route | None, asked: HeaderChange, answered: HeaderChange) -> Way:
    if route is None:
        return Way(
            destination,
            request_timeout_s=destination.request_timeout_s,
            request_changes=(asked,) if asked else (),
            response_changes=(answered,) if answered else (),
        )
    statuses = frozenset(route.retry_on_status_codes).union(*(_STATUSES.get(word, ()) for word in route.retry_on))
    return Way(
        destination,
        match=route.match,
        prefix_rewrite=route.prefix_rewrite,
        request_timeout_s=route.request_timeout_s or destination.request_timeout_s,
        attempts_max=route.num_retries + 1 if route.num_retries else 0,
        idle_timeout_s=route.idle_timeout_s,
        retry_statuses=statuses,
        retry_grpc=frozenset(_GRPC_STATUSES[word] for word in route.retry_on if word in _GRPC_STATUSES),
        retry_resets=not _RESETS.isdisjoint(route.retry_on),
        request_changes=tuple(change for change in (route.request_headers, asked) if change),
        response_changes=tuple(change for change in (answered, route.response_headers) if change),
        redirect=route.redirect,
    )


def change_lines(
    fields: list[Field], lines: list[bytes], changes: Sequence[HeaderChange]
) -> tuple[list[Field], list[bytes]]:
    """Return a head's fields and lines (see :mod:`proxy.http.h1.head`) with the changes applied."""
    for change in changes:
        dropped = {name.lower().encode() for name in (*change.remove, *change.set)}
        if dropped and any(name in dropped for name, _ in fields):
            kept = [at for at, (name, _) in enumerate(fields) if name not in dropped]
            lines = [lines[at] for at in kept if at < len(lines)]
            fields = [fields[at] for at in kept]
        fields, lines = list(fields), list(lines)
        for name, value in (*change.set.items(), *change.add.items()):
            fields.append((name.lower().encode(), value.encode()))
            lines.append(name.encode() + b": " + value.encode())
    return fields, lines
