"""Where the observed requests would arrive after a change of routers, splitters and resolvers. Pure.

Requests are recorded where they arrive. So each is traced back through the old plan, and forward through the new.
An empty method or path is unknown.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from node.observability.traffic.decisions import Entries
from node.observability.traffic.path_sets import Overlap, overlap
from raftstate.entries.compiler import compile_plan
from raftstate.model.proxy.path_patterns import AMBIGUOUS, escaped, exact_regex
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
    for sent in origins(routes_of(old), path):
        before = list(arrivals(old, method, sent))
        recorded = [item for item in before if is_at(item, service, path)]
        for item in arrivals(new, method, sent) if recorded else ():
            if item not in before:
                yield item, all((item.path, item.edits) == (other.path, other.edits) for other in recorded)


def is_at(arrival: Arrival, service: str, path: str) -> bool:
    """Whether an arrival may be that of a recorded request."""
    return name_key(arrival.service) == name_key(service) and (not path or arrival.path in ("", path))


def routes_of(plan: Plan) -> Sequence[Route]:
    """Return a plan's routes. The last one takes all requests."""
    start = plan.nodes[plan.start]
    return start.routes if isinstance(start, RouterNode) else [Route(Match(), plan.start)]


def origins(routes: Sequence[Route], path: str) -> list[str]:
    """Return the paths that a caller may have sent."""
    found = [path]
    for route in routes if path else ():
        rewrite = route.prefix_rewrite
        prefix = route.match.path_prefix
        if not rewrite or overlap(exact_regex(path), f"{escaped(rewrite)}.*") is Overlap.NONE:
            continue
        if route.match.path_exact:
            found.append(route.match.path_exact)
        elif path.startswith(rewrite):
            rest = path.removeprefix(rewrite)
            found += (prefix + rest, f"{prefix.removesuffix('/')}/{rest}")
        else:
            found.append("")
    return list(dict.fromkeys(found))


def arrivals(plan: Plan, method: str, path: str) -> Iterator[Arrival]:
    """Yield each way in which a plan may deliver a request."""
    undecided: list[str] = []
    routes = routes_of(plan)
    for route in routes:
        share = Overlap.ALL if route is routes[-1] else matched(route.match, method, path)
        if share is Overlap.NONE:
            continue
        if share is Overlap.SOME:
            undecided.append(repr(route.match))
        new_path = rewritten(route, path)
        rewrite = [repr((route.match, route.prefix_rewrite))] if route.prefix_rewrite and not new_path else []
        node = plan.nodes[route.next_node]
        for split in node.splits if isinstance(node, SplitterNode) else [Split(100.0, route.next_node)]:
            resolver = plan.nodes[split.next_node]
            assert isinstance(resolver, ResolverNode)
            edits = (*rewrite, *(repr(item) for item in (route.request_headers, split.request_headers) if item))
            for rank, target in enumerate(plan.targets[id] for id in (resolver.target, *resolver.failover)):
                conditions = (*undecided, repr((split.weight, bool(rank), target.subset_filter)))
                yield Arrival(target.service, target.cluster, new_path, edits, conditions)
        if share is Overlap.ALL:
            return


def matched(match: Match, method: str, path: str, within: Match | None = None) -> Overlap:
    """Return how many of the requests with a method and a path satisfy a match.

    ``within``: another match that they are known to satisfy, which narrows down an unknown path.
    """
    if method and match.methods and method not in match.methods:
        return Overlap.NONE
    regex = _path_regex(match)
    if path:
        paths = exact_regex(path)
    else:
        paths = _path_regex(within) if within else ""
    if not regex:
        by_path = Overlap.ALL
    elif not paths or match.case_insensitive or "%" in paths + regex or ";" in paths or AMBIGUOUS in path:
        by_path = Overlap.SOME
    else:
        by_path = overlap(paths, regex)
    is_undecided = match.uses_headers_or_query or (match.methods and not method)
    return Overlap.SOME if is_undecided and by_path is Overlap.ALL else by_path


def may_match(matches: Iterable[Match], unless: Iterable[Match], method: str, path: str) -> bool:
    """Whether some requests with a method and a path may satisfy all ``matches``, and none of the others."""
    if any(matched(match, method, path) is Overlap.NONE for match in matches):
        return False
    return not path or all(matched(match, method, path) is not Overlap.ALL for match in unless)


def _path_regex(match: Match) -> str:
    """Return the paths that a match accepts; empty if it accepts all."""
    if match.path_prefix:
        return "" if match.path_prefix == "/" else f"{escaped(match.path_prefix)}.*"
    return escaped(match.path_exact) or match.path_regex


def rewritten(route: Route, path: str) -> str:
    """Return the path that a route forwards."""
    rewrite = route.prefix_rewrite
    if not rewrite or route.match.path_exact:
        return rewrite or path
    if not path.startswith(route.match.path_prefix):
        return ""
    rest = path.removeprefix(route.match.path_prefix)
    return rewrite + (rest.removeprefix("/") if rewrite.endswith("/") else rest)
