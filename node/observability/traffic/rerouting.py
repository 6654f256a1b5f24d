"""Where the observed requests would arrive after a change of routers, splitters and resolvers. Pure.

Requests are recorded where they arrive. So each is traced back through the old plan, and forward through the new.
An empty method or path is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from node.observability.traffic.decisions import Entries
from node.observability.traffic.path_sets import Overlap, overlap
from raftstate.entries.compiler import compile_plan
from raftstate.model.proxy.path_patterns import escaped, exact_regex
from raftstate.model.proxy.plan import Match, Plan, ResolverNode, Route, RouterNode, Split, SplitterNode
from raftstate.model.values.name_case import name_key


class Arrival(NamedTuple):
    """One way in which a request reaches a service."""

    service: str
    cluster: str
    path: str
    edits: tuple[str, ...]
    """The changes to its headers, and to its path if that is unknown."""
    conditions: tuple[str, ...]
    """What else selects this way and its instances, such as a weight or a header. Only for comparisons."""


def plan_of(service: str, entries: Entries, datacenter: str) -> Plan:
    """Return how a service's calls are routed. Raises BadEntry."""
    return compile_plan(service, lambda kind, name: entries.get((kind, name)), datacenter)


def new_arrivals(old: Plan, new: Plan, service: str, method: str, path: str) -> Iterator[tuple[Arrival, bool]]:
    """Yield the new ways of a request that has arrived at ``service``, and whether it stays as it was recorded."""
    for sent in _origins(old, path):
        before = list(_arrivals(old, method, sent))
        recorded = [item for item in before if _is_at(item, service, path)]
        for item in _arrivals(new, method, sent) if recorded else ():
            if item not in before:
                yield item, all((item.path, item.edits) == (other.path, other.edits) for other in recorded)


def _is_at(arrival: Arrival, service: str, path: str) -> bool:
    return name_key(arrival.service) == name_key(service) and (not path or arrival.path in ("", path))


def _routes(plan: Plan) -> Sequence[Route]:
    start = plan.nodes[plan.start]
    return start.routes if isinstance(start, RouterNode) else [Route(Match(), plan.start)]


def _origins(plan: Plan, path: str) -> list[str]:
    """Return the paths that a caller may have sent."""
    origins = [path]
    for route in _routes(plan) if path else ():
        rewrite = route.prefix_rewrite
        prefix = route.match.path_prefix
        if not rewrite or overlap(exact_regex(path), f"{escaped(rewrite)}.*") is Overlap.NONE:
            continue
        if route.match.path_exact:
            origins.append(route.match.path_exact)
        elif path.startswith(rewrite):
            rest = path.removeprefix(rewrite)
            origins += (prefix + rest, f"{prefix.removesuffix('/')}/{rest}")
        else:
            origins.append("")
    return list(dict.fromkeys(origins))


def _arrivals(plan: Plan, method: str, path: str) -> Iterator[Arrival]:
    undecided: list[str] = []
    routes = _routes(plan)
    for route in routes:
        matched = Overlap.ALL if route is routes[-1] else _matched(route.match, method, path)
        if matched is Overlap.NONE:
            continue
        if matched is Overlap.SOME:
            undecided.append(repr(route.match))
        rewritten = _rewritten(route, path)
        rewrite = [repr((route.match, route.prefix_rewrite))] if route.prefix_rewrite and not rewritten else []
        node = plan.nodes[route.next_node]
        for split in node.splits if isinstance(node, SplitterNode) else [Split(100.0, route.next_node)]:
            resolver = plan.nodes[split.next_node]
            assert isinstance(resolver, ResolverNode)
            edits = (*rewrite, *(repr(item) for item in (route.request_headers, split.request_headers) if item))
            for rank, target in enumerate(plan.targets[id] for id in (resolver.target, *resolver.failover)):
                conditions = (*undecided, repr((split.weight, bool(rank), target.subset_filter)))
                yield Arrival(target.service, target.cluster, rewritten, edits, conditions)
        if matched is Overlap.ALL:
            return


def _matched(match: Match, method: str, path: str) -> Overlap:
    if method and match.methods and method not in match.methods:
        return Overlap.NONE
    literal = match.path_exact or match.path_prefix
    regex = escaped(literal) + (".*" if match.path_prefix else "") if literal else match.path_regex
    if not regex or match.path_prefix == "/":
        by_path = Overlap.ALL
    elif not path or match.case_insensitive or "%" in path + regex or ";" in path:
        by_path = Overlap.SOME
    else:
        by_path = overlap(exact_regex(path), regex)
    is_undecided = match.uses_headers_or_query or (match.methods and not method)
    return Overlap.SOME if is_undecided and by_path is Overlap.ALL else by_path


def _rewritten(route: Route, path: str) -> str:
    rewrite = route.prefix_rewrite
    if not rewrite or route.match.path_exact:
        return rewrite or path
    if not path.startswith(route.match.path_prefix):
        return ""
    rest = path.removeprefix(route.match.path_prefix)
    return rewrite + (rest.removeprefix("/") if rewrite.endswith("/") else rest)
