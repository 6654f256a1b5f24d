"""Replaces the secrets in a recorded path that are not a plain token, such as a JWT or a session ID. Pure.

As much of the segment as possible stays, so that ``app.3f2a9c1b4d5e6f70.js`` does not stand for every file.
"""

import re
from collections.abc import Callable

from raftstate.model.proxy.path_patterns import ANY, TOKEN, is_random, is_rpc

CHARS_MIN = 16
NUMBERS_MIN = 3
SCRAMBLED_CHARS_MIN = 24
WORD_SHARE_MIN = 0.5
"""A name such as ``ListObjectVersionsByID`` has at least this share of its characters in lowercase words."""

_CANDIDATE = re.compile(r"[0-9A-Za-z_=+%-]{16}|;|%3B")
"""A quick test, which most paths fail."""
_RUN = re.compile(r"[0-9A-Za-z_=+-]{16,}")
_TOKEN = re.compile(r"[0-9A-Za-z_=-]{16,}")
_JWT = re.compile(r"eyJ[0-9A-Za-z_-]++\.[0-9A-Za-z_-]++\.[0-9A-Za-z_-]{16,}")
_BOUNDARY = re.compile(r"(/|(?:;|%3B)(?:[A-Za-z][A-Za-z_.-]{0,19}=)?)")
"""The start of a segment, or of the value of one of its parameters."""
_LEADING_WORDS = re.compile(r"(?:[A-Za-z][a-z_-]{0,14}[0-9]?[.:=,~@(])*")
_TRAILING_WORDS = re.compile(r"(?:\.[a-z][a-z0-9]{0,7}|:[A-Za-z]{1,15}|\)){1,4}$")
_FIRST_TOKEN = re.compile(r"[0-9A-Za-z_=-]{16,}([.:,~@])")
_LAST_TOKEN = re.compile(r"([.:,~@(])[0-9A-Za-z_=-]{16,}$")
_UNBROKEN = re.compile(r"[0-9A-Za-z]{20,}")
_NUMBER = re.compile(r"[0-9]+")
_WORD = re.compile(r"[a-z]{2,}")
_CHANGE_OF_CASE = re.compile(r"[a-z][A-Z]")


def without_secrets(method: str, path: str) -> str:
    """Return a path or a pattern with placeholders for its secrets."""
    if _CANDIDATE.search(path) is None:
        return path
    is_secret = _is_scrambled if is_rpc(method, path) else _is_secret
    if ";" not in path and "%3B" not in path:
        return "/".join([_cleaned(item, is_secret) if len(item) >= CHARS_MIN else item for item in path.split("/")])
    pieces = _BOUNDARY.split(path)
    for at in range(2, len(pieces), 2):
        if len(pieces[at]) >= CHARS_MIN:
            is_parameter = pieces[at - 1] != "/" and "{" not in pieces[at]
            pieces[at] = _replaced(_unescaped(pieces[at])) if is_parameter else _cleaned(pieces[at], is_secret)
    return "".join(pieces)


def _cleaned(segment: str, is_secret: Callable[[str], bool]) -> str:
    if _JWT.fullmatch(segment):
        return f"{ANY}.{TOKEN}"  # the same result as below, in half the time
    text = _unescaped(segment)
    return _replaced(text) if any(map(is_secret, _RUN.findall(text))) else segment


def _unescaped(text: str) -> str:
    return text.replace("%3D", "=").replace("%2B", "+").replace("%3A", ":")


def _is_secret(run: str) -> bool:
    return is_random(run) or _is_scrambled(run)


def _is_scrambled(run: str) -> bool:
    """Whether letters are mixed at random with digits, or with capitals. Even a gRPC method's name is not."""
    if any(len(_NUMBER.findall(part)) >= NUMBERS_MIN for part in _UNBROKEN.findall(run)):
        return True
    if len(run) < SCRAMBLED_CHARS_MIN or len(_CHANGE_OF_CASE.findall(run)) < 2:
        return False
    return sum(map(len, _WORD.findall(run))) < WORD_SHARE_MIN * len(run)


def _replaced(text: str) -> str:
    """Keep the words at both ends, such as a file's name and extension."""
    if _TOKEN.fullmatch(text):
        return TOKEN
    head = _LEADING_WORDS.match(text)
    tail = _TRAILING_WORDS.search(text)
    start = head.end() if head else 0
    end = tail.start() if tail else len(text)
    if _RUN.search(text, start, end) is None:
        return _pattern_of(text)
    return text[:start] + _pattern_of(text[start:end]) + text[end:]


def _pattern_of(secret: str) -> str:
    """The other fields of a signed value vary too, and may be readable."""
    if _TOKEN.fullmatch(secret):
        return TOKEN
    if last := _LAST_TOKEN.search(secret):
        return ANY + last[1] + TOKEN
    if first := _FIRST_TOKEN.match(secret):
        return TOKEN + first[1] + ANY
    return ANY
