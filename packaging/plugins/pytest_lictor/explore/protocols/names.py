"""Names requests by their statement, key or path. Pure.

A name is one short line, without the characters that separate the parts of a fault's name.

Values follow a statement or a command in brackets: ``SELECT a FROM t WHERE b = ? [7]``, ``HGET user:7 [name]``. A
Redis transaction is named as in ``EXEC INCR n:*``, and a call in an unknown protocol is ``request``.

Long statements and values end in a digest, such as ``~1a2b3c``.
"""

import re
import zlib
from collections.abc import Iterable, Sequence

from pytest_lictor.explore.calls import Operation

ID = re.compile(r"[0-9]+|(?=.*[0-9])[0-9A-Fa-f-]{6,}|(?=.*[0-9])[\w-]{16,}|[0-9a-f]{8,}|[\w-]+[_-][0-9]+")
"""A part of a path or a key that is likely to vary."""
_NAME_CHARS_MAX = 80
_VALUE_BYTES_MAX = 16
_VALUES_MAX = 4
_SQL_BYTES_MAX = 1 << 14
_PLAIN_VALUE = re.compile(rb"[\w.:@/+-]+")
_KEY_SEPARATOR = re.compile(r"([:/.{}|])")
_FIRST_WORD = re.compile(rb"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+([A-Za-z]+)", re.DOTALL)
_SQL_PART = re.compile(
    r"(?P<comment>--[^\n]*|/\*.*?(?:\*/|\Z))|(?P<literal>'(?:[^']|'')*+'?|(?<![\w$])-?[0-9][\w.]*)", re.DOTALL
)
_LIST = re.compile(r"(?:\?|\$[0-9]+)(?: ?, ?(?:\?|\$[0-9]+))+")
_ROWS = re.compile(r"\(\?\)(?: ?, ?\(\?\))+")


def _digest(data: bytes) -> str:
    return f"~{zlib.crc32(data) & 0xFFFFFF:06x}"


def _one_line(text: str) -> str:
    text = " ".join(text.replace(";", " ").replace("#", "%23").split())
    if len(text) > _NAME_CHARS_MAX:
        text = f"{text[: _NAME_CHARS_MAX - 10].rstrip()}...{_digest(text.encode())}"
    return "".join(character if character.isprintable() else "?" for character in text)


def value_of(data: bytes) -> str:
    """Show a short value. A long one may be a secret, so only its digest is shown."""
    if len(data) <= _VALUE_BYTES_MAX and _PLAIN_VALUE.fullmatch(data):
        return data.decode()
    if len(data) in (2, 4, 8) and data[0] == 0:  # a binary integer
        return str(int.from_bytes(data))
    return _digest(data)


def _with_values(name: str, values: Sequence[bytes]) -> str:
    if len(values) > _VALUES_MAX:
        values = [*values[: _VALUES_MAX - 1], b"\0".join(values[_VALUES_MAX - 1 :])]
    return f"{name} [{', '.join(map(value_of, values))}]" if values else name


def first_word(sql: bytes) -> str:
    match = _FIRST_WORD.match(sql)
    return match[1].decode().upper() if match else ""


def statement(sql: bytes, parameters: Iterable[bytes] = ()) -> Operation:
    """Name SQL by its text, without comments, and with ``?`` for each literal or list of values."""
    literals = []

    def mask(part: re.Match[str]) -> str:
        if part["comment"]:
            return " "
        literals.append(part["literal"].strip("'").encode())
        return "?"

    text = " ".join(_SQL_PART.sub(mask, sql[:_SQL_BYTES_MAX].decode(errors="replace")).split())
    name = _one_line(_ROWS.sub("(?)", _LIST.sub("?", text)))
    return Operation(name, (_with_values(name, [*literals, *parameters]),), (first_word(sql),))


def command(word: str, arguments: Sequence[bytes]) -> Operation:
    """Name a command by its first argument, which is usually a key, with ``*`` for the IDs in that."""
    if not arguments:
        return Operation(word)
    key = arguments[0][:1024].decode(errors="replace")
    parts = _KEY_SEPARATOR.split(key)
    masked = ["*" if ID.fullmatch(part) else part for part in parts]
    shown = [value_of(part.encode()) if ID.fullmatch(part) else part for part in parts]
    exact = _one_line(f"{word} {''.join(shown)}")
    prefixes = [_one_line(f"{word} {''.join(masked[:end])}**") for end in range(len(parts) - 1, 0, -2)]
    return Operation(
        _one_line(f"{word} {''.join(masked)}"), (_with_values(exact, arguments[1:]), exact), (*prefixes, word)
    )
