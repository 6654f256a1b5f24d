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


def target_alias(target: bytes, rewrite: PrefixRewrite) -> bytes:
    """Return the regular spelling of a target whose rewrite adds or drops the slash after the prefix; else ``b""``.

    If ``/api`` is stripped, ``/apiadmin`` becomes the same path as its alias ``/api/admin``.
    """
    size, ends_with_slash = len(rewrite.prefix), rewrite.replacement.endswith(b"/")
    if not size or not (ends_with_slash or rewrite.whole_segments) or target[:1] != b"/":
        return b""
    following = target[size : size + 1]
    if rewrite.prefix.endswith(b"/"):
        return target[:size] + target[size + 1 :] if following == b"/" else b""
    if following == b"/" or (following in (b"", b"?") and not ends_with_slash):
        return b""
    return target[:size] + b"/" + target[size:]
