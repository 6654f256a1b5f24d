"""Splits HCL into tokens, and decodes its literals. Pure.

The ends of heredocs and of strings with escapes are searched for, because a pattern for them needs memory for
every character that it matches.
"""

import math
import re
import textwrap
from collections.abc import Iterator
from typing import NamedTuple

TOKEN_CHARS_MAX = 4 * 1024 * 1024
"""Enough for the largest value of a key, even if all of it is escaped."""
NUMBER_CHARS_MAX = 400
"""Enough for any float without an exponent."""
_TOKEN = re.compile(
    r"""
    [ \t]* (?:
      (?P<ignored> [ \t\f\r\n]+ | (?:\#|//).* | /\*(?s:.*?)\*/ )
    | (?P<word> [^\W\d][\w.-]* )
    | (?P<string> "[^"\\$\x00-\x1f]*" | " )
    | (?P<heredoc> <<-?(?P<marker>\w+)[ \t\r]*\n )
    | (?P<number> -?0[xX][0-9A-Fa-f]+ | -?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)? )
    | (?P<symbol> . )
    )
    """,
    re.VERBOSE,
)
_IN_STRING = re.compile(r'\\.|\$\{|["{}\x00-\x08\x0a-\x1f]')
_LONE_WORD = re.compile(r"^[ \t]*(\w+)[ \t\r]*$", re.MULTILINE)
_OCTAL = re.compile(r"-?0[0-7]+")


class BadSyntax(ValueError):
    """The text is not valid HCL; the message says where."""


class Token(NamedTuple):
    """A part of the text."""

    kind: str
    """``word``, ``string``, ``heredoc``, ``number``, ``symbol`` or ``end``."""
    text: str
    start: int
    line: int


def tokens_of(text: str, *, interpolates: bool) -> Iterator[Token]:
    """Yield the tokens. With ``interpolates``, a quote within ``${…}`` does not end its string. Raises BadSyntax."""
    start = 0
    line = 1
    while found := _TOKEN.match(text, start):
        kind = str(found.lastgroup)
        start = found.start(kind)
        end: int | None = found.end()
        if found[kind] == '"':
            end = _string_end(text, found.end(), interpolates=interpolates)
        elif kind == "heredoc":
            end = _heredoc_end(text, found.end(), found["marker"])
        if end is None:
            problem = "is not closed, or has a control character" if kind == "string" else "has no end marker"
            raise BadSyntax(f"line {line}: a {kind} {problem}")
        if kind != "ignored":
            if end - start > TOKEN_CHARS_MAX:
                raise BadSyntax(f"line {line}: a {kind} is longer than {TOKEN_CHARS_MAX >> 20} MiB")
            yield Token(kind, text[start:end], start, line)
        line += text.count("\n", start, end)
        start = end
    yield Token("end", "", start, line)


def _heredoc_end(text: str, start: int, marker: str) -> int | None:
    return next((word.end(1) for word in _LONE_WORD.finditer(text, start) if word[1] == marker), None)


def _string_end(text: str, start: int, *, interpolates: bool) -> int | None:
    braces = 0
    for found in _IN_STRING.finditer(text, start):
        part = found[0]
        if braces:
            braces += (part in ("{", "${")) - (part == "}")
        elif part == "${" and interpolates:
            braces = 1
        elif part == '"':
            return found.end()
        elif part < " ":
            break
    return None


def number_of(token: Token) -> int | float:
    """Return a number's value. Raises BadSyntax."""
    text = token.text.lower()
    is_hexadecimal = "x" in text
    is_too_large = len(text.partition("x")[2]) > 16 if is_hexadecimal else math.isinf(float(text))
    if is_too_large or len(text) > NUMBER_CHARS_MAX:
        raise BadSyntax(f"line {token.line}: a number is too large or too long: put it in quotes if it is text")
    if is_hexadecimal:
        return int(text, 16)
    return int(text) if text.lstrip("-").isdigit() else float(text)


def heredoc_of(token: Token) -> str:
    """Return the lines between the markers; ``<<-`` removes their common indentation."""
    first, *lines, _ = token.text.split("\n")
    content = "".join(f"{line}\n" for line in lines)
    return textwrap.dedent(content) if first.startswith("<<-") else content


def difference_from_consul(token: Token) -> str:
    """Return a warning if Consul gives a valid literal another value. Existing files rely on Lictor's."""
    text = token.text
    if _OCTAL.fullmatch(text) and int(text) != int(text, 8):
        return f"{text} is read as {int(text)}, but Consul reads it as octal, {int(text, 8)}: omit the leading zero"
    if text.startswith("<<-"):
        _, *lines, marker = text.split("\n")
        indent = marker.removesuffix(marker.lstrip())
        if all(line.startswith(indent) for line in lines):
            lines = [line.removeprefix(indent) for line in lines]
        if heredoc_of(token) != "".join(f"{line}\n" for line in lines):
            return (
                "Consul keeps more of this heredoc's indentation: indent its end marker and empty lines like its text"
            )
    return ""


def string_of(token: Token) -> str:
    """Return a quoted string's value. Raises BadSyntax."""
    try:
        return _unescape(token.text[1:-1])
    except ValueError, OverflowError:
        raise BadSyntax(
            f'line {token.line}: {token.text[:60]} has an invalid escape: use \\n, \\", \\\\, \\x41, '
            "\\101, \\u0041 and the like"
        ) from None


_ESCAPE = re.compile(r"\\(?:x([0-9A-Fa-f]{2})|([0-3][0-7]{2})|u([0-9A-Fa-f]{4})|U([0-9A-Fa-f]{8})|(.))", re.DOTALL)
_ESCAPED = dict(zip('abfnrtv\\"/', '\a\b\f\n\r\t\v\\"/', strict=True))


def _unescape(text: str) -> str:
    """Decode the escapes of HCL 1 and JSON. ``\\x`` and octal escapes are UTF-8 bytes.

    Raises ValueError, OverflowError.
    """
    if "\\" not in text:
        return text

    def decode_escape(found: re.Match[str]) -> bytes:
        byte, octal, short, long, letter = found.groups()
        if byte or octal:
            return bytes([int(byte, 16) if byte else int(octal, 8)])
        if short or long:
            return chr(int(short or long, 16)).encode("utf-8", "surrogatepass")
        if letter not in _ESCAPED:
            raise ValueError(f"unknown escape {letter!r}")
        return _ESCAPED[letter].encode()

    data, end = bytearray(), 0
    for found in _ESCAPE.finditer(text):
        data += text[end : found.start()].encode() + decode_escape(found)
        end = found.end()
    decoded = (bytes(data) + text[end:].encode()).decode("utf-8", "surrogatepass")
    return decoded.encode("utf-16", "surrogatepass").decode("utf-16")  # join JSON's surrogate pairs
