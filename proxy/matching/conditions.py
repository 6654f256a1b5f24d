"""The match conditions of a route, and their evaluation. Pure.

A repeated header matches a condition if any of its values does, and an inverted condition if none does. For an
inverted condition, a missing header counts as empty. Query parameters are decoded.
"""

import logging
from collections.abc import Callable
from typing import Final
from urllib.parse import parse_qsl

from proxy.matching.header_lookup import header_values
from proxy.matching.patterns import full_match, header_text, required_header_regex, value_test
from proxy.matching.shortlist import HEADER, PARAMETER, PATH, RequiredRegex, Shortlist, shortlist_of
from proxy.message.head import RequestView
from raftstate.model.proxy.plan import Match, QueryCondition
from raftstate.model.rows.intention import HeaderMatch

log = logging.getLogger("lictor.proxy.outbound")

PARAMETERS_MAX: Final = 256
EVERY_VALUE: Final = 0
FIRST_VALUE: Final = 1
LAST_VALUE: Final = 2
"""Which values of a repeated header are matched.

With ``FIRST_VALUE`` or ``LAST_VALUE``, ``_`` in a header's name is treated as ``-``.
"""


class DecodedRequest:
    """A request in the form that conditions match."""

    def __init__(self, view: RequestView) -> None:
        path, self._mark, self.query = view.target.partition(b"?")
        self.path = path.decode("latin-1")
        self.method = view.method.decode("latin-1")
        self.headers = view.forwarded_headers()
        self._query: dict[str, str] | None = None
        self._repeated_headers = EVERY_VALUE

    def interpreted_as(self, path: str, repeated_headers: int, query: dict[str, str] | None) -> DecodedRequest:
        """Return a copy of the request as an app might interpret it.

        ``repeated_headers`` is ``EVERY_VALUE``, ``FIRST_VALUE`` or ``LAST_VALUE``. If ``query`` is None, the original
        query parameters are used.
        """
        other = DecodedRequest(RequestView(self.method.encode("latin-1"), self._mark + self.query, self.headers))
        other.path, other._repeated_headers, other._query = path, repeated_headers, query
        return other

    def values(self, name: bytes) -> list[bytes]:
        """Return the values of a header that conditions are matched against."""
        target = self.path + (self._mark + self.query).decode("latin-1") if name == b":path" else ""
        is_literal = self._repeated_headers == EVERY_VALUE
        values = header_values(name, self.method, target, self.headers, fold=not is_literal)
        if is_literal:
            return values
        return values[:1] if self._repeated_headers == FIRST_VALUE else values[-1:]

    def parameter(self, name: str) -> str | None:
        """Return the first value of a query parameter."""
        if self._query is None:
            self._query = parameters(self.query)
        return self._query.get(name)


def parameters(query: bytes) -> dict[str, str]:
    """Return the first value of each query parameter; empty if there are too many parameters."""
    first_values: dict[str, str] = {}
    try:
        pairs = parse_qsl(query.decode("latin-1"), keep_blank_values=True, max_num_fields=PARAMETERS_MAX)
    except ValueError:
        return first_values
    for name, value in pairs:
        first_values.setdefault(name, value)
    return first_values


_Test = Callable[[DecodedRequest], bool]


class Conditions:
    """The conditions of one route."""

    def __init__(self, match: Match) -> None:
        tests: list[_Test] = []
        if match.methods:
            methods = frozenset(method.upper() for method in match.methods)
            tests.append(lambda request: request.method in methods)
        try:
            if match.path_exact or match.path_regex or match.path_prefix not in ("", "/"):
                tests.append(_path(match))
            tests += [_header(condition) for condition in match.header]
            tests += [_parameter(condition) for condition in match.query_param]
        except ValueError as error:
            log.warning("a route can never match: %s", error)
            tests.append(lambda request: False)
        self._tests = tests
        self.always = not tests
        """Whether every request matches."""

    def matches(self, request: DecodedRequest) -> bool:
        """Return whether a request matches all conditions."""
        return all(test(request) for test in self._tests)

    def matches_any(self, spellings: list[DecodedRequest]) -> bool:
        """Return whether any spelling of a request (its percent-encoded variants) matches all conditions."""
        return any(self.matches(spelling) for spelling in spellings)


def route_shortlist(matches: list[Match]) -> Shortlist | None:
    """Return the shortlist of routes, which takes each request as a `DecodedRequest`."""
    return shortlist_of([_required_regex(match) for match in matches], _texts)


def _required_regex(match: Match) -> RequiredRegex | None:
    if match.path_regex:
        return RequiredRegex(PATH, "", "(?i)" + match.path_regex if match.case_insensitive else match.path_regex)
    header = required_header_regex(match.header)
    if header is not None:
        return RequiredRegex(HEADER, header.name.lower(), header.regex)
    for condition in match.query_param:
        if not condition.present and not condition.exact:
            return RequiredRegex(PARAMETER, condition.name, condition.regex)
    return None


def _texts(request: DecodedRequest, subject: str, name: str) -> list[str]:
    if subject == PATH:
        return [request.path]
    if subject == HEADER:
        return [header_text(value) for value in request.values(name.encode())]
    parameter = request.parameter(name)
    return [] if parameter is None else [parameter]


def _path(match: Match) -> _Test:
    ignore_case = match.case_insensitive
    if match.path_regex:
        matches = full_match(match.path_regex, fold=ignore_case)
        return lambda request: matches(request.path)
    expected = match.path_exact or match.path_prefix
    if ignore_case:
        expected = expected.lower()
        if match.path_exact:
            return lambda request: request.path.lower() == expected
        return lambda request: request.path.lower().startswith(expected)
    if match.path_exact:
        return lambda request: request.path == expected
    return lambda request: request.path.startswith(expected)


def _header(condition: HeaderMatch) -> _Test:
    name, invert = condition.name.lower().encode(), condition.invert
    if condition.present:
        return lambda request: bool(request.values(name)) is not invert
    test = value_test(condition)

    def matches(request: DecodedRequest) -> bool:
        values = request.values(name)
        if not values:
            if not invert:
                return False
            values = [b""]
        return any(test(value) for value in values) is not invert

    return matches


def _parameter(condition: QueryCondition) -> _Test:
    name = condition.name
    if condition.present:
        return lambda request: request.parameter(name) is not None
    if condition.exact:
        return lambda request: request.parameter(name) == condition.exact
    matches = full_match(condition.regex)
    return lambda request: (value := request.parameter(name)) is not None and matches(value)
