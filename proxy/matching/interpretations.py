"""Lists the ways in which an app might interpret a request, so that ambiguity cannot bypass a rule. Pure.

Apps differ in how they read a path (:mod:`proxy.matching.path_interpretations`); in whether ``_`` in a header
name means ``-``; and in whether they use the first or the last of several values.
Conditions compare a path literally, so each interpretation is returned in all its *spellings*: the common ways of
percent-encoding the same path.
"""

import re
from typing import Final
from urllib.parse import parse_qsl

from proxy.matching.conditions import EVERY_VALUE, FIRST_VALUE, LAST_VALUE, DecodedRequest
from proxy.matching.path_interpretations import path_interpretations

_UNAMBIGUOUS: Final = re.compile(r"(?:/[A-Za-z0-9_~\-][A-Za-z0-9._~\-]*)*/?|\*")

Interpretation = list[DecodedRequest]
"""One interpretation of a request, in each of its spellings."""


def other_interpretations(request: DecodedRequest, *, by_headers_or_query: bool) -> list[Interpretation]:
    """Return a request's non-literal interpretations.

    Set ``by_headers_or_query`` if the rules also match on headers or query parameters.
    Raises :class:`~proxy.matching.path_interpretations.TooManyInterpretations`.
    """
    path = request.path
    plain = _UNAMBIGUOUS.fullmatch(path) is not None
    if plain and not by_headers_or_query:
        return []
    choices: list[tuple[int, dict[str, str] | None]] = [] if plain else [(EVERY_VALUE, None)]
    if by_headers_or_query:
        pairs = parse_qsl(request.query.decode("latin-1"), keep_blank_values=True) if request.query else []
        choices += [(FIRST_VALUE, dict(pairs[::-1])), (LAST_VALUE, dict(pairs))]
    return [
        [request.interpreted_as(spelling, choice, query) for spelling in spellings]
        for spellings in ([{path}] if plain else path_interpretations(path))
        for choice, query in choices
    ]


def interpretations_as(method: str, sent: DecodedRequest, *, by_headers_or_query: bool) -> list[Interpretation]:
    """Return all interpretations of a request, with its method replaced by ``method``."""
    request = sent.interpreted_as(sent.path, EVERY_VALUE, None)
    request.method = method
    return [[request], *other_interpretations(request, by_headers_or_query=by_headers_or_query)]
