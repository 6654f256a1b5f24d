"""The ``key=value key="quoted value"`` syntax of HashiCorp's go-discover. Pure.

Any part of an entry may be a secret, so errors give a position instead of quoting the text.
"""

import re

from node.config.auto_join.errors import AutoJoinError

_WORD = r'"(?:[^"\\]|\\.)*"|[^\s="][^\s=]*'
_PAIR = re.compile(rf"({_WORD})\s*=\s*({_WORD})\s*")
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|[0-3][0-7]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)")
_ESCAPED_CHARACTERS = dict(zip(b'abfnrtv\\"', b'\a\b\f\n\r\t\v\\"', strict=True))


def parse_pairs(text: str) -> dict[str, str]:
    """Return the settings of an entry. Raises AutoJoinError."""
    pairs: dict[str, str] = {}
    position = len(text) - len(text.lstrip())
    while position < len(text):
        where = f"at character {position + 1}"
        match = _PAIR.match(text, position)
        if match is None:
            raise AutoJoinError(
                f'expected key=value {where}. A value that contains a space or = needs double quotes: key="a=b"'
            )
        try:
            key = _unquote(match[1])
            value = _unquote(match[2])
        except ValueError:
            raise AutoJoinError(rf"the setting {where} has an invalid escape: write a backslash as \\") from None
        if key in pairs:
            raise AutoJoinError(f"the key {where} is a duplicate: remove one")
        pairs[key] = value
        position = match.end()
    return pairs


def _unquote(word: str) -> str:
    """Decode a Go string literal; return an unquoted word unchanged. Raises ValueError."""
    return _ESCAPE.sub(_unescape, word[1:-1].encode()).decode() if word.startswith('"') else word


def _unescape(match: re.Match[bytes]) -> bytes:
    escape = match[1]
    if len(escape) == 1:
        if escape[0] not in _ESCAPED_CHARACTERS:
            raise ValueError("unknown escape")
        return bytes([_ESCAPED_CHARACTERS[escape[0]]])
    if escape.isdigit():
        return bytes([int(escape, 8)])
    code = int(escape[1:], 16)
    return bytes([code]) if escape.startswith(b"x") else chr(min(code, 0x110000)).encode()
