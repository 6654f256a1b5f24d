"""The JSON parser for both files and requests. Pure.

A key with two different values in one object is an error, since one of them would be lost. In metadata the last value
wins, as with the ``-meta`` flag.
"""

import json
import math
import re
from typing import Any

import msgspec

from raftstate.model.values.bounds import DEPTH_MAX, NUMBER_MAX, TOO_DEEP, TOO_LARGE, bounds_problem
from raftstate.model.values.input_warnings import warn, warn_if_lenient

_CHARACTER_HINTS = {
    "“": 'a typographic quote: write "',
    "”": 'a typographic quote: write "',
    "„": 'a typographic quote: write "',
    "'": 'not a valid JSON quote: write "',
    "\xa0": "a no-break space: use a plain space",
    "#": "not valid in JSON, which has no comments: use HCL for comments",
    "/": "not valid in JSON, which has no comments: use HCL for comments",
}

LAST_WINS = "the last value is used"
_METADATA = re.compile(r"(?:^|\.)(?:node_?)?meta$", re.IGNORECASE)

_SPACE, _BACKSLASH = b" \\"
_EDGE_WHITESPACE = re.compile(rb'"(?: |\\[tnr])|(?: |\\[tnr])"')
"""Matches a string with leading or trailing whitespace, in compact JSON."""
_ESCAPE = re.compile(r"\\(?:ud[89ab]\w\w\\ud[c-f]\w\w|(?P<half>ud[89a-f][0-9a-f]{2})|\\)", re.IGNORECASE)
"""Matches a surrogate pair, half of one, or an escaped backslash."""
_SHAPES = bytes.maketrans(b"{123456789", b"[000000000")
_LONG_NUMBER = b"0" * len(str(NUMBER_MAX))


class BadText(ValueError):
    """The text is not valid, unambiguous JSON; the message gives the location."""


def parse_json(text: str, lines_before: int = 0, columns_before: int = 0) -> Any:
    """Return the value of a JSON text. Raises :class:`BadText`.

    If the text is a part of a file, the other arguments give its start, for the location of an error.
    """
    value = _parsed(text, lines_before, columns_before)
    _require_bounds(value)
    return value


def _require_bounds(value: Any) -> None:
    if problem := bounds_problem(value):
        raise BadText(problem)


def _parsed(text: str, lines_before: int = 0, columns_before: int = 0) -> Any:
    try:
        try:
            return json.loads(text, object_pairs_hook=_object, parse_constant=_reject_constant, parse_float=_number)
        except _DuplicateKey:
            pairs = json.loads(text, object_pairs_hook=_Pairs, parse_constant=_reject_constant, parse_float=_number)
        return _without_duplicates(pairs, "")
    except json.JSONDecodeError as error:
        at = _error_position(text, error)
        column = at.colno + columns_before if at.lineno == 1 else at.colno
        raise BadText(f"line {at.lineno + lines_before}, column {column}: {_cause(text, at)}") from None
    except BadText:
        raise
    except ValueError:  # Python limits the digits of an integer
        raise BadText(TOO_LARGE) from None
    except RecursionError:
        raise BadText(TOO_DEEP) from None


def decode_json(data: bytes) -> tuple[Any, bool]:
    """Return the value of a JSON text in any Unicode encoding (None if it is empty), and whether a string in it may
    have leading or trailing whitespace. Raises :class:`BadText`."""
    try:
        if data[:1] != b"{" or data[1:2] == b"\0":
            data = data.decode(json.detect_encoding(data)).encode()
            if not data.strip():
                return None, False
        value = _decoded(data)
        compact = msgspec.json.encode(value)
        if _may_exceed_bounds(compact):
            _require_bounds(value)
        if compact != data and compact.replace(b" ", b"") != data.replace(b"\n", b"").replace(b" ", b""):
            _parsed(data.decode())  # raises for a duplicate key; otherwise only the formatting differs
    except UnicodeDecodeError as error:
        raise BadText(f"byte 0x{error.object[error.start]:02X} is not UTF-8") from error
    except RecursionError:
        raise BadText(TOO_DEEP) from None
    return value, (_SPACE in compact or _BACKSLASH in compact) and _EDGE_WHITESPACE.search(compact) is not None


def with_valid_characters(data: bytes) -> bytes:
    """Return a JSON text in UTF-8, with U+FFFD for each invalid byte and half of a surrogate pair, as Go reads it."""
    text = data.decode(json.detect_encoding(data), "replace")
    return _ESCAPE.sub(lambda escape: r"\ufffd" if escape["half"] else escape[0], text).encode()


def _may_exceed_bounds(compact: bytes) -> bool:
    """A quick test that spares most requests the walk through their values."""
    shape = compact.translate(_SHAPES)
    return shape.count(b"[") > DEPTH_MAX or _LONG_NUMBER in shape


def _decoded(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError as error:
        try:
            parse_json(data.decode())  # raises with the error's location
        except BadText as cause:
            raise BadText(f"JSON is malformed: {cause}") from None
        raise BadText(str(error)) from None


class _DuplicateKey(Exception):
    """An object has a duplicate key."""


class _Pairs(list[tuple[str, Any]]):
    """An object as a list of key-value pairs."""


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise _DuplicateKey
    return fields


def _reject_constant(word: str) -> None:
    raise BadText(f"{word} is not a number")


def _number(text: str) -> int | float:
    """Return a number; 80.0 counts as an integer, as in HCL and in Consul's files."""
    value = float(text)
    if math.isinf(value):
        raise BadText(TOO_LARGE)
    return int(value) if value.is_integer() and abs(value) < 1 << 53 else value


def _without_duplicates(value: Any, at: str) -> Any:
    """Return a value with dicts in place of its `_Pairs`. Raises BadText for a key with conflicting values."""
    if isinstance(value, _Pairs):
        fields: dict[str, Any] = {}
        for name, provided in value:
            path = f"{at}.{name[:80]}" if at else name[:80]
            inner = _without_duplicates(provided, path)
            if fields.get(name, inner) != inner:
                if _METADATA.search(at):
                    warn(f"{path} is given twice; {LAST_WINS}")
                elif not warn_if_lenient(f"{path} is given twice; {LAST_WINS}"):
                    raise BadText(f"{path} is given twice")
            fields[name] = inner
        return fields
    if isinstance(value, list):
        return [_without_duplicates(item, f"{at}[{position}]") for position, item in enumerate(value)]
    return value


def _error_position(text: str, error: json.JSONDecodeError) -> json.JSONDecodeError:
    """Move a trailing comma error to the closing bracket. Python reports it at the comma."""
    after = text[error.pos + 1 :].lstrip()
    if text[error.pos : error.pos + 1] == "," and after[:1] in ("}", "]"):
        return json.JSONDecodeError(error.msg, text, len(text) - len(after))
    return error


def _cause(text: str, error: json.JSONDecodeError) -> str:
    """Return what is wrong at an error's location."""
    character = text[error.pos : error.pos + 1]
    if character in ("}", "]") and text[: error.pos].rstrip().endswith(","):
        return f"there is a comma before {character}: remove it"
    if character in _CHARACTER_HINTS:
        return (
            f"{character} is {_CHARACTER_HINTS[character]}"
            if character.strip()
            else f"there is {_CHARACTER_HINTS[character]}"
        )
    if error.msg == "Extra data":
        return "unexpected data after the end of the JSON value"
    return error.msg if character else "unexpected end of input"
