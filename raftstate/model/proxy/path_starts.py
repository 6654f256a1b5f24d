"""What is recorded of a path that is too long or ambiguous: a pattern for its leading segments. Pure.

Rules and routes are matched against such a *start*, but no permission is made from it, because it covers too much.
"""

import re
from collections.abc import Collection

from raftstate.model.proxy.path_patterns import AMBIGUOUS, ANY, REST, folded_by_shape, is_pattern, is_random
from raftstate.model.proxy.path_secrets import without_secrets

SEGMENTS_MAX = 8
RANDOM_CHARS_MIN = 6
"""A long secret in base64 may have slashes, so even a short segment may be a part of one."""
_NAME = re.compile(r"[0-9A-Za-z._~@:%=+,-]{0,48}")
_SHORT_WORD = re.compile(r"[a-z]{0,15}")
"""A quick test, which most segments pass."""
_SEPARATOR = re.compile(r"[._~@:=,-]|%20|%40")
_WORD = re.compile(
    r"[a-z0-9]{0,5}|[A-Z]{1,5}|[a-z]+[0-9]{0,2}|v[0-9]+[a-z]+[0-9]*|[A-Za-z][a-z]{2,}(?:[A-Z][a-z]{2,}|By|I[dD])*"
)
"""A start keeps only what reads as words, such as ``s3``, ``v1beta1`` and ``getUserById``."""
_PARAMETERS = re.compile(r"(?:;|%3B)[^/]*")


def start_of_long(path: str) -> str:
    """Return the start of a normalized path; empty if it has none."""
    bare = re.sub("//+", "/", _PARAMETERS.sub("", path))
    if bare == path and path.count("/") <= SEGMENTS_MAX:
        return "/".join(map(_recorded, path.split("/")))
    return _shared_start(path, (path, bare), REST)


def start_of_ambiguous(path: str, interpretations: Collection[str]) -> str:
    """Return the start that all interpretations of a path have; empty if no pattern covers them."""
    if not interpretations or not all(item.isprintable() for item in interpretations):
        return ""
    return _shared_start(path, interpretations, AMBIGUOUS)


def _shared_start(path: str, forms: Collection[str], ending: str) -> str:
    segments = path.split("/", SEGMENTS_MAX + 1)[:-1]
    while segments:
        prefix = "/".join(segments) + "/"
        if all(form.startswith(prefix) and form != prefix for form in forms):
            return "/".join((*map(_recorded, segments), ending))
        segments.pop()
    return ""


def _recorded(segment: str) -> str:
    if _SHORT_WORD.fullmatch(segment):
        return segment
    if not _NAME.fullmatch(segment):
        return ANY
    if is_pattern(folded := folded_by_shape(f"/{segment}")):
        return folded.removeprefix("/")
    if not all(map(_WORD.fullmatch, _SEPARATOR.split(segment))):
        return ANY
    looks_random = len(segment) >= RANDOM_CHARS_MIN and is_random(segment)
    return ANY if looks_random or without_secrets("", segment) != segment else segment
