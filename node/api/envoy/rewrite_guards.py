"""Finds the requests that Envoy must reject, because a prefix rewrite would take them past a route. Pure.

The built-in proxy decides this for each request (:mod:`proxy.router.rewrite_aliases`). Envoy can only match patterns,
so it also rejects some unusual paths that are harmless.
"""

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from raftstate.model.proxy.plan import Match, Route
from raftstate.model.values.regex_prefix import split_literal_start

_DOT = r"(?:\.|%(?:25)?2[eE])"
_SLASH = r"(?:/|\\|%(?:25)?(?:2[fF]|5[cC]))"
_DOTS = _DOT + "{2}"
_PARAMETERS = "(?:(?:;|%3[bB])[^/]*)?"
_TRAVERSAL = rf"(?:(?:\.?{_SLASH})*|.*{_SLASH}{_DOTS}{_SLASH}(?:.*{_SLASH})?){_DOTS}(?:(?:{_SLASH}|;).*)?"
"""The rest of a path that starts with ``..``, or has that segment twice."""
_NOTHING = rf"(?:.*{_SLASH}{_DOTS}{_PARAMETERS}{_SLASH})?(?:{_DOT}?{_PARAMETERS}{_SLASH})*"
"""Segments that an app may drop."""
_IGNORED = "(?i:%[01].|%7f|%f[5-f])*"
"""Control characters and invalid bytes."""
_IRREGULAR = r"/\.?/.*|(?:[^/].*)?[%;\\].*|[^/].*/[/.].*|\.\.?(?:/.*)?"
"""What may follow a prefix without a final slash, and has more aliases than the one with that slash inserted."""


def rejected_before(route: Route, earlier: Sequence[Route]) -> Iterator[tuple[Match, str]]:
    """Yield what to reject ahead of a route. ``earlier`` are the routes that take precedence over it.

    With each match comes a pattern that the path's alias must match too (`route_view.alias_matches`), or ``""``.
    """
    match = route.match
    prefix = route.match.path_prefix
    if not prefix or not route.prefix_rewrite:
        return
    # Without a slash between them, the rest may extend the rewrite's last segment, and a `..` then removes both.
    extension = "" if prefix.endswith("/") or route.prefix_rewrite.endswith("/") else f"(?:[^/]+{_SLASH})?"
    yield replace(match, path_prefix="", path_regex=re.escape(prefix) + extension + _TRAVERSAL), ""
    for other in earlier:
        rest = _skipping(route, other.match)
        own, others = ({method.upper() for method in item.methods} for item in (match, other.match))
        methods = own & others if own and others else own | others
        if rest and (methods or not own) and replace(other, match=match) != route:
            both = Match(
                path_regex=_group(re.escape(prefix), match) + _group(rest, other.match),
                header=match.header + other.match.header,
                query_param=match.query_param + other.match.query_param,
                methods=tuple(sorted(methods)),
            )
            yield both, ""
            if rest == _IRREGULAR:
                alias = _group(other.match.path_regex, other.match)
                yield replace(both, path_regex=_group(re.escape(prefix), match) + "[^/].*"), alias


def _group(pattern: str, match: Match) -> str:
    return f"(?i:{pattern})" if match.case_insensitive else f"(?:{pattern})"


def _skipping(route: Route, other: Match) -> str:
    """Return a pattern for what follows a route's prefix in the paths that skip ``other``; empty if none does."""
    parent = route.match.path_prefix
    joins_segments = parent.endswith("/") or route.prefix_rewrite.endswith("/")
    if joins_segments:
        parent = parent.removesuffix("/") + "/"
    literal, tail = _split(other)
    fold = str.lower if other.case_insensitive else str
    if not fold(literal).startswith(fold(parent)):
        if other.path_regex and joins_segments and fold(parent).startswith(fold(literal)):
            # Any path below the prefix may match, so only the regular ones are safe.
            return r"\.?/.*" if parent == route.match.path_prefix else _IRREGULAR
        return ""
    rest = literal[len(parent) :]
    if not rest and not other.path_regex:
        return ".+" if other.path_prefix and joins_segments else ""
    start = _NOTHING if joins_segments else ""
    if route.prefix_rewrite == "/":  # URL parsers treat what follows // as a host
        start = f"(?:{'/' if parent == route.match.path_prefix else '//'}+[^/]*/)?{start}"
    return start + "".join(map(_spellings, rest)) + tail


def _split(match: Match) -> tuple[str, str]:
    """Return the text with which the paths of a match start, and a pattern for the remainder."""
    end = f"{_PARAMETERS}(?:{_SLASH}{_DOT}|{_SLASH}.*{_SLASH}{_DOTS})?(?:%00.*)?"
    if not match.path_regex:
        return (match.path_exact, end) if match.path_exact else (match.path_prefix, ".*")
    if (parts := split_literal_start(match.path_regex)) is None:
        return "", ""
    return parts[0], f"(?:{parts[1]}){end}"


def _spellings(character: str) -> str:
    if character == "/":
        return _PARAMETERS + _SLASH + _NOTHING
    return f"{_IGNORED}(?:{re.escape(character)}|(?i:%(?:u00)?{ord(character):02x}))"
