"""Finds the settings of an entry that Envoy cannot follow. Pure.

See `raftstate.entries.lint.unreliable_rules` for those that concern the built-in proxy too.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.compiler import SPLITS_MAX, Budget, OverBudget, compile_plan
from raftstate.entries.consul_meanings import permission_lists
from raftstate.entries.envoy_differences import Difference
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.entries.schema import BadEntry
from raftstate.model.proxy.normalization import KEEP_UNCHANGED
from raftstate.model.proxy.plan import Match, Plan, ResolverNode, RouterNode, SplitterNode
from raftstate.model.rows.intention import HTTPMatch
from raftstate.model.values.byte_regex import needs_unicode
from raftstate.model.values.durations import parse_duration_s

_BY_HASH = ("ring_hash", "maglev")


def differences_in(
    kind: str, name: str, entry: Mapping[str, Any], entries: AnyCaseEntries
) -> Iterator[tuple[str, Difference]]:
    """Yield the paths of such settings in a valid entry or an ``intention``, each with its row of the table.

    ``entries``: all entries after the write.
    """
    if kind in ("request-limits", "request-tests") or entry.get("RateLimits"):
        yield "RateLimits" if kind == "service-defaults" else "Kind", Difference.UNSUPPORTED_ENTRIES
    if kind == "mesh" and (settings := normalization_of(entry)) and settings.escaped_slashes == KEEP_UNCHANGED:
        yield "PathWithEscapedSlashesAction", Difference.UNUSUAL_PATHS
    if kind == "service-splitter" and entry.get("Sticky"):
        yield "Sticky", Difference.STICKY_SPLITS
    if kind == "service-resolver":
        resolver = read_entry(kind, name, body_fields(entry))
        by_hash = resolver.load_balancer is not None and resolver.load_balancer.policy in _BY_HASH
        if parse_duration_s(resolver.request_timeout) and (resolver.failover or by_hash):
            yield "RequestTimeout", Difference.CALLER_TIMEOUT
    if kind == "service-router":
        with_timeout = []
        for number, route in enumerate(read_entry(kind, name, body_fields(entry)).routes):
            yield from ((f"Routes[{number}]", row) for row in _in_match(route.http))
            if route.destination is not None and parse_duration_s(route.destination.request_timeout) > 0:
                with_timeout.append(number)
        for number in _harmed_by_ejection(name, with_timeout, entries):
            yield f"Routes[{number}].Destination.RequestTimeout", Difference.CALLER_TIMEOUT
    for prefix, permissions in permission_lists(kind, entry):
        for number, permission in enumerate(permissions):
            rows = list(_in_match(permission.http))
            if any("_" in header.name for header in permission.http.header):
                rows.append(Difference.UNDERSCORES)
            yield from ((f"{prefix}Permissions[{number}]", row) for row in rows)


def _harmed_by_ejection(service: str, numbers: list[int], entries: AnyCaseEntries) -> list[int]:
    """Return those of a router's routes that reach a failover or a hash policy; all of them if that is unknown."""
    if not numbers:
        return []
    try:
        plan = compile_plan(service, lambda *key: entries.get(key), "", at_gateway=True, budget=Budget(SPLITS_MAX))
    except BadEntry, OverBudget:
        return numbers
    router = plan.nodes[plan.start]
    assert isinstance(router, RouterNode)
    return [number for number in numbers if _has_failover_or_hash(plan, router.routes[number].next_node)]


def _has_failover_or_hash(plan: Plan, node_name: str) -> bool:
    node = plan.nodes[node_name]
    if isinstance(node, SplitterNode):
        return any(_has_failover_or_hash(plan, split.next_node) for split in node.splits)
    return isinstance(node, ResolverNode) and (bool(node.failover) or node.balancing.policy in _BY_HASH)


def _in_match(match: Match | HTTPMatch) -> Iterator[Difference]:
    regexes = [match.path_regex, *(header.regex for header in match.header)]
    if isinstance(match, Match):
        regexes += (parameter.regex for parameter in match.query_param)
    if any(map(needs_unicode, regexes)):
        yield Difference.UNICODE
