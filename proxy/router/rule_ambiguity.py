"""Checks that a path selects the same rule, however an app interprets it. Pure."""

from proxy.matching.conditions import DecodedRequest
from proxy.matching.interpretations import Interpretation, other_interpretations
from proxy.matching.path_interpretations import escapes_prefix
from proxy.message.head import RequestView
from proxy.router.plan_nodes import CompiledRouter
from proxy.router.route_index import IndexedMatch, RouteIndex
from raftstate.model.proxy.plan import Match


def stays_in_prefix(match: Match | None, path: str) -> bool:
    """Whether every interpretation of a path stays within the prefix that it matched, and within the root."""
    size = max(len(match.path_prefix), 1) if match is not None else 1
    return not escapes_prefix(path[:size], path[size:])


def selects_one_gateway_rule(index: RouteIndex, request: DecodedRequest, match: IndexedMatch | None) -> bool:
    """Whether all interpretations of the path select the rule of ``match``, and add no other rule's restriction.

    Raises ``TooManyInterpretations``.
    """
    rule = match.rule if match is not None else None
    for interpretation in _interpretations(request):
        other = index.find_any(interpretation)
        if (other.rule if other is not None else None) is not rule:
            return False
        if any(item not in index.select(request)[1] for item in index.restrictions(interpretation)):
            return False
    return stays_in_prefix(match.match if match is not None else None, request.path)


def selects_one_router_rule(router: CompiledRouter, view: RequestView) -> bool:
    """Whether all interpretations of the path select the same route. Raises ``TooManyInterpretations``."""
    request, rule = DecodedRequest(view), router.match(view)
    for interpretation in _interpretations(request):
        if router.match_any(interpretation) is not rule:
            return False
    return stays_in_prefix(rule.match, request.path)


def _interpretations(request: DecodedRequest) -> list[Interpretation]:
    return other_interpretations(request, by_headers_or_query=False)
