"""Replaces the prefix of a request's path. A path that would traverse out of the new prefix is rejected. Pure."""

from proxy.authz.request import plain_path_length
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


def is_regular(target: bytes, rewrites: tuple[PrefixRewrite, ...]) -> bool:
    """Whether a target is the usual spelling of what the rewrites make of it. Raises :class:`BadRequest`.

    If ``/api`` is stripped, ``/api/admin`` is regular, but ``/apiadmin`` and ``/api//admin`` are not.
    """
    if not plain_path_length(target.decode("latin-1")):
        return False
    rewrite = rewrites[0]
    prefix = rewrite.prefix
    if not target.startswith(prefix):
        return False
    if prefix and not prefix.endswith(b"/") and rewrite.joins_segments:
        following = target[len(prefix) : len(prefix) + 1]
        if following != b"/" and (following not in (b"", b"?") or rewrite.replacement.endswith(b"/")):
            return False
    return len(rewrites) == 1 or is_regular(rewrite_target(target, rewrites[:1]), rewrites[1:])


def regular_path(rewritten: str, rewrites: tuple[PrefixRewrite, ...]) -> str:
    """Return the regular path that the rewrites turn into ``rewritten``; empty if there is none."""
    path = rewritten
    for rewrite in reversed(rewrites):
        prefix, replacement = rewrite.prefix.decode("latin-1"), rewrite.replacement.decode("latin-1")
        if rewrite.joins_segments and (path != replacement or path.endswith("/")):
            prefix, replacement = prefix.removesuffix("/") + "/", replacement.removesuffix("/") + "/"
        if not rewrite.prefix or not path.startswith(replacement):
            return ""
        path = prefix + path[len(replacement) :]
    return path
