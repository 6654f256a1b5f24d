"""Replaces the prefix of a request's path. The result never leaves the new prefix. Pure."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from proxy.http.errors import BadRequest
from proxy.http.route import PrefixRewrite

_SEPARATOR: Final = re.compile(rb"[/\\]")


def rewritten(target: bytes, rewrites: tuple[PrefixRewrite, ...]) -> bytes:
    """Return a request target after the rewrites. Raises :class:`BadRequest` if it would escape a new prefix."""
    if not rewrites or target[:1] != b"/":
        return target
    path, mark, query = target.partition(b"?")
    for rewrite in rewrites:
        replacement = rewrite.replacement
        rest = path[len(rewrite.prefix) :] if rewrite.prefix else b""
        if replacement.endswith(b"/"):
            rest = rest.removeprefix(b"/")
        elif rest and not rest.startswith(b"/") and rewrite.prefix.endswith(b"/"):
            rest = b"/" + rest
        if _escapes(replacement, rest):
            raise BadRequest(400, "the path leaves the prefix that its route rewrites it to")
        path = replacement + rest
    return path + mark + query


def _escapes(prefix: bytes, rest: bytes) -> bool:
    """Whether an app could resolve ``prefix + rest`` to a path outside ``prefix``.

    Apps differ in what they decode, take for a separator or ignore, so this assumes the worst of each.
    """
    if b"." not in rest and b"%" not in rest:
        return False
    last_segment = prefix.rpartition(b"/")[2]
    floor = 1 if last_segment else 0
    depth = 0
    for segment in (last_segment + rest).split(b"/"):
        # Within one segment as sent, only climbing counts: an escaped slash may not be a separator to the app.
        names = [name.partition(b";")[0] for name in _SEPARATOR.split(unquote_to_bytes(unquote_to_bytes(segment)))]
        if b".." in names:
            depth -= names.count(b"..")
            if depth < floor:
                return True
        elif any(name not in (b"", b".") for name in names):
            depth += 1
    return False
