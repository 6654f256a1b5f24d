"""Replaces the prefix of a request's path. A path that would traverse out of the new prefix is rejected. Pure."""

from __future__ import annotations

from proxy.http.errors import BadRequest
from proxy.http.route import PrefixRewrite
from proxy.matching.path_interpretations import escapes_prefix


def rewrite_target(target: bytes, rewrites: tuple[PrefixRewrite, ...]) -> bytes:
    """Return a request target after the rewrites. Raises :class:`BadRequest` if it would escape a new prefix."""
    if not rewrites or target[:1] != b"/":
        return target
    path, mark, query = target.partition(b"?")
    for rewrite in rewrites:
        replacement = rewrite.replacement
        rest = path[len(rewrite.prefix) :] if rewrite.prefix else b""
        if replacement.endswith(b"/"):
            rest = rest.removeprefix(b"/")
        elif rest and not rest.startswith(b"/") and rewrite.whole_segments:
            rest = b"/" + rest
        if escapes_prefix(replacement.decode("latin-1"), rest.decode("latin-1")):
            raise BadRequest(400, "the rewritten path escapes the route's prefix")
        path = replacement + rest
    return path + mark + query
