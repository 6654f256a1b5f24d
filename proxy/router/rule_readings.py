"""Checks that all readings of a path (the ways an app might interpret it) select the same rule. Pure."""

from __future__ import annotations

from proxy.matching.conditions import DecodedRequest
from proxy.matching.path_readings import leaves_prefix
from proxy.matching.readings import Reading, other_readings
from proxy.message.head import RequestView
from proxy.router.plan_nodes import Rules
from proxy.router.route_index import IndexedMatch, RouteIndex
from raftstate.model.plan import Match


def stays_in_prefix(match: Match | None, path: str) -> bool:
    """Whether every reading of a path stays within the prefix that it matched, and within the root."""
    size = max(len(match.path_prefix), 1) if match is not None else 1
    return not leaves_prefix(path[:size], path[size:])


def selects_one_gateway_rule(index: RouteIndex, request: DecodedRequest, match: IndexedMatch | None) -> bool:
    """Whether every reading of a request's path selects the rule of ``match``. Raises ``TooManyReadings``."""
    rule = match.rule if match is not None else None
    for reading in _path_readings(request):
        other = index.find_any(reading)
        if (other.rule if other is not None else None) is not rule:
            return False
    return stays_in_prefix(match.match if match is not None else None, request.path)


def selects_one_router_rule(rules: Rules, asked: RequestView) -> bool:
    """Whether every reading of a request's path selects the same route of a router. Raises ``TooManyReadings``."""
    request, rule = DecodedRequest(asked), rules.match(asked)
    for reading in _path_readings(request):
        if rules.match_any(reading) is not rule:
            return False
    return stays_in_prefix(rule.match, request.path)


def _path_readings(request: DecodedRequest) -> list[Reading]:
    return other_readings(request, by_values=False)
