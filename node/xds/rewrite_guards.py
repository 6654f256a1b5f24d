"""Finds the requests that Envoy must reject, because a prefix rewrite would take them past a route. Pure.

The built-in proxy decides this for each request (:mod:`proxy.http.rewrite`). Envoy can only match patterns, so it
also rejects some unusual paths that are harmless.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from raftstate.model.plan import Match, Route

_DOTS, _SLASH = r"(?:\.|%2[eE]){2}", r"(?:/|\\|%2[fF]|%5[cC])"
_TRAVERSAL = rf"(?:(?:\.?{_SLASH})*|.*{_SLASH}{_DOTS}{_SLASH}(?:.*{_SLASH})?){_DOTS}(?:(?:{_SLASH}|;).*)?"
"""The rest of a path that starts with ``..``, or has that segment twice."""
_AMBIGUOUS = r"[.%;\\].*|[^/].*(?:[%;\\]|/[./]).*"
"""The rest of a path that starts within a segment, and that apps may read in several ways."""
_LITERAL_START = re.compile(r"\^?((?:[\w/-](?![?*{]))*)[^|]*")


def rejected_before(route: Route, earlier: Sequence[Route]) -> Iterator[Match]:
    """Yield what to reject ahead of a route. ``earlier`` are the routes that take precedence over it."""
    match, prefix = route.match, route.match.path_prefix
    if not prefix or not route.prefix_rewrite:
        return
    own, start = replace(match, path_prefix=""), re.escape(prefix)
    yield replace(own, path_regex=start + _TRAVERSAL)
    if not prefix.endswith("/") and not route.prefix_rewrite.endswith("/"):
        return
    parent = prefix.removesuffix("/") + "/"
    start += "/" if prefix.endswith("/") else ""
    for other in earlier:
        rest = _rest_after(parent, other.match)
        if rest and replace(other, match=match) != route:
            yield Match(
                path_regex=f"{start}(?:{rest}|{_AMBIGUOUS})",
                case_insensitive=match.case_insensitive or other.match.case_insensitive,
                header=match.header + other.match.header,
                query_param=match.query_param + other.match.query_param,
                methods=other.match.methods or match.methods,
            )


def _rest_after(parent: str, match: Match) -> str:
    """Return a pattern for what follows ``parent`` in the paths of a match; empty if it singles out none of them."""
    path = match.path_exact or match.path_prefix
    if match.path_regex:
        literal = _LITERAL_START.fullmatch(match.path_regex)
        path = literal[1] if literal else ""
        path = parent if parent.lower().startswith(path.lower()) else path
    if not path.lower().startswith(parent.lower()):
        return ""
    rest = re.escape(path[len(parent) :])
    return rest if match.path_exact else (rest or "[^/]") + ".*"
