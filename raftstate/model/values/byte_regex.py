"""Whether a regular expression keeps its meaning in an engine that reads bytes, as Envoy's does. Pure."""

import re

BEYOND_ASCII = re.compile(r"[^\x00-\x7e]|\\[pPC0-7]|\\x(?![0-6])|:\^?(?:ascii|cntrl):")
IGNORES_CASE = re.compile(r"\(\?[a-zA-Z]*i")
_SAME_FOR_BYTES = re.compile(r"\\[^\w]|(?:\.|\[\^[ -Z^-~]+\])[*+]|\[(?!\^)[ -Z^-~]+\]")
_DIFFERS_FOR_BYTES = re.compile(r"[.\[]|\\[^dsw]|[^\x00-\x7f][*+?{]")


def needs_unicode(regex: str) -> bool:
    """Whether Envoy can match an expression only against ASCII, such as ``[äö]`` or ``\\pL``."""
    if not BEYOND_ASCII.search(regex):
        return False
    return bool(IGNORES_CASE.search(regex) or _DIFFERS_FOR_BYTES.search(_SAME_FOR_BYTES.sub("a", regex)))
