"""Finds the literal text with which all paths of a regular expression start. Pure."""

import re

_LITERAL_START = re.compile(r"\^?((?:[\w/-](?![?*+{]))*)(.*)", re.ASCII | re.DOTALL)
_ESCAPE_OR_CLASS = re.compile(r"\\.|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]\\])*\]")
_INNERMOST_GROUP = re.compile(r"\([^()]*\)")


def split_literal_start(regex: str) -> tuple[str, str] | None:
    """Return that text and the rest of the expression; None if it cannot be split, as with alternatives."""
    outline = _ESCAPE_OR_CLASS.sub("", regex)
    count = 1
    while count:
        outline, count = _INNERMOST_GROUP.subn("", outline)
    parts = _LITERAL_START.fullmatch(regex)
    if parts is None or "|" in outline or "\\Q" in regex:
        return None
    return parts[1], parts[2]
