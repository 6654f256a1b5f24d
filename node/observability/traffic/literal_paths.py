"""Finds the recorded paths that a learned intention allows only with the values seen so far. Pure.

If a caller has used six values at one position, followed by the same path with a literal segment, ``learn`` offers a
``-route``. ``-apply`` then needs a route for those paths, or ``-literal``. So it does if the service's OpenAPI file
matches no call. Otherwise it skips the service, applies the rest, and exits with 1.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from node.observability.traffic.permission_lists import alternatives_of, match_of
from node.observability.traffic.recent_calls import path_of, recent_requests
from node.observability.traffic.route_templates import Routes
from raftstate.model.proxy.path_patterns import is_pattern, may_fold
from raftstate.model.rows.intention import DENY, Intention

VALUES_MIN = 6
"""This many values before the same continuation may be names."""

Segments = tuple[str, ...]


class Offer(NamedTuple):
    """A template for paths that may contain names. Only the API's owner knows whether they do."""

    template: str
    values: int


class LiteralPaths(NamedTuple):
    """The requests of one pair that have a permission of their own, and not that of a route."""

    requests: list[tuple[str, str]]
    """Each has a method, and a path or pattern."""
    offers: list[Offer]


def literal_paths(pair: Mapping[str, Any], row: Intention, since: float, routes: Routes | None) -> LiteralPaths:
    """Return them for an item of ``Pairs`` in ``/v1/mesh/seen``, and its intention."""
    plain = (item.http for item in row.permissions if item.action != DENY and not (item.jwt or item.http.header))
    regexes = {regex for http in plain for regex in alternatives_of(http)}
    regexes -= {route.regex for route in routes.all} if routes else set()
    recorded = [(item["Method"], path_of(item)) for item in recent_requests(pair, since)] if regexes else []
    requests = [item for item in recorded if not regexes.isdisjoint(alternatives_of(match_of(item[1])))]
    paths = {tuple(path.split("/")) for method, path in requests if may_fold(method, path)}
    return LiteralPaths(requests, sorted(set(_offers(paths)), key=lambda offer: (-offer.values, offer.template)))


def _offers(paths: Iterable[Segments]) -> Iterator[Offer]:
    groups: dict[tuple[int, Segments], list[Segments]] = {}
    for path in paths:
        last_literal = max((at for at, item in enumerate(path) if _is_literal(item)), default=0)
        for position in range(1, last_literal):
            if _is_literal(path[position]):
                groups.setdefault((position, path[position + 1 :]), []).append(path)
    for (position, _), group in groups.items():
        if len(group) >= VALUES_MIN:
            yield from _offers_at(position, group)


def _offers_at(position: int, paths: Sequence[Segments]) -> list[Offer]:
    """Keep the longest beginning that enough paths share. An owner may vary together with its repository."""
    for shared in range(position, 0, -1):
        groups: dict[Segments, list[Segments]] = {}
        for path in paths:
            groups.setdefault(path[:shared], []).append(path)
        counted = ((group, len({path[position] for path in group})) for group in groups.values())
        if offers := [Offer(_template_of(group), values) for group, values in counted if values >= VALUES_MIN]:
            return offers
    return []


def _template_of(paths: Sequence[Segments]) -> str:
    columns = map(set, zip(*paths, strict=True))
    return "/".join(values.pop() if len(values) == 1 else "{name}" for values in columns)


def _is_literal(segment: str) -> bool:
    return bool(segment) and not is_pattern(segment)
