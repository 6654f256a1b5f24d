"""Alternative interpretations of a request, for rules that a client must not evade by spelling. Pure.

Apps differ in whether they drop ``;parameters``, decode escapes, treat a backslash as a slash, merge slashes and
remove dot segments; whether ``_`` in a header name means ``-``; and whether they use the first or the last of several
values. Conditions compare a path literally, so each interpretation is returned in the common spellings.
"""

from __future__ import annotations

import re
from string import ascii_letters, digits
from typing import Final
from urllib.parse import parse_qsl, unquote

from proxy.matching.conditions import EVERY_VALUE, FIRST_VALUE, LAST_VALUE, DecodedRequest

_UNAMBIGUOUS: Final = re.compile(r"(?:/[A-Za-z0-9_~\-][A-Za-z0-9._~\-]*)*/?|\*")
_PARAMETERS: Final = re.compile(r";[^/]*")
_SLASHES: Final = re.compile(r"/{2,}")
_STRUCTURE: Final = {"%2E": ".", "%2F": "/", "%5C": "\\"}
_SPELLINGS: Final = [
    [chr(byte) if chr(byte) in ascii_letters + digits + "/-._~" + kept else escape % byte for byte in range(256)]
    for kept in ("", "!$&'()*+,;=:@")
    for escape in ("%%%02X", "%%%02x")
]
"""Tables that escape a path: with or without the optional escapes, in upper or lower case."""

Reading = list[DecodedRequest]
"""One interpretation of a request, in each of its spellings."""


def other_readings(request: DecodedRequest, *, by_values: bool) -> list[Reading]:
    """Return a request's non-literal interpretations. ``by_values``: headers or query parameters matter."""
    path = request.path
    plain = _UNAMBIGUOUS.fullmatch(path) is not None
    if plain and not by_values:
        return []
    choices: list[tuple[int, dict[str, str] | None]] = [] if plain else [(EVERY_VALUE, None)]
    if by_values:
        pairs = parse_qsl(request.query.decode("latin-1"), keep_blank_values=True) if request.query else []
        choices += [(FIRST_VALUE, dict(pairs[::-1])), (LAST_VALUE, dict(pairs))]
    return [
        [request.read_as(one, choice, query) for one in spellings]
        for spellings in ([{path}] if plain else _paths(path))
        for choice, query in choices
    ]


def readings_as_get(head: DecodedRequest, *, by_values: bool) -> list[Reading]:
    """Return the interpretations of a HEAD request as a GET request, whose handler most frameworks run for it."""
    request = head.read_as(head.path, EVERY_VALUE, None)
    request.method = "GET"
    return [[request], *other_readings(request, by_values=by_values)]


def _paths(path: str) -> list[set[str]]:
    """Return the spellings of each interpretation of a path. Each character of ``path`` represents one byte."""
    sent = {path, path.partition("#")[0]}
    sent |= {_PARAMETERS.sub("", one) for one in sent}
    as_sent = {unquote(one, "latin-1"): one for one in sorted(sent)}
    meant = set(as_sent)
    meant |= {_decoded_again(one) for one in meant}
    meant |= {one.replace("\\", "/") for one in meant}
    meant |= {_PARAMETERS.sub("", one) for one in meant}
    meant |= {_SLASHES.sub("/", one) for one in meant}
    meant |= {_without_dot_segments(one) for one in meant if "/." in one}
    return [_spellings(one) | ({as_sent[one]} if one in as_sent else set()) for one in meant]


def _spellings(decoded: str) -> set[str]:
    return {decoded.encode("latin-1").decode(errors="replace"), *map(decoded.translate, _SPELLINGS)}


def _decoded_again(path: str) -> str:
    for escape, character in _STRUCTURE.items():
        path = path.replace(escape, character).replace(escape.lower(), character)
    return path


def _without_dot_segments(path: str) -> str:
    """See RFC 3986, section 5.2.4."""
    segments: list[str] = []
    for segment in path.split("/")[1:]:
        if segment == "..":
            del segments[-1:]
        elif segment != ".":
            segments.append(segment)
    if path.endswith(("/.", "/..")):
        segments.append("")
    return "/" + "/".join(segments)
