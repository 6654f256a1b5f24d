"""The subset of HCL that policies use: attributes, labelled blocks and comments.

Source: HashiCorp's HCL 1 specification, of which policies use string attributes and blocks with one label. The parser
is table-driven and builds bottom-up, so deep nesting cannot overflow the stack.
"""

from __future__ import annotations

import functools
import re
import textwrap
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import lark

_GRAMMAR = r"""
start: entry*
entry: name "=" value ","?          -> attribute
     | name STRING* body ","?       -> block
body: "{" entry* "}"
?value: STRING -> text
      | HEREDOC -> heredoc
      | body
      | WORD -> word
      | NUMBER -> number
      | "[" [value ("," value)* ","?] "]" -> listing
name: WORD | STRING -> quoted
WORD: /[A-Za-z_][A-Za-z0-9_-]*/
STRING: /"(?:[^"\\\x00-\x1f]|\\.)*"/
HEREDOC: /<<-?(?P<tag>[A-Za-z_][A-Za-z0-9_]*)[ \t]*\n(?:.*\n)*?[ \t]*(?P=tag)(?=[ \t]*(?:\n|$))/
NUMBER: /-?[0-9]+(?:\.[0-9]+)?/
COMMENT: /(?:#|\/\/)[^\n]*/ | /\/\*(?:[^*]|\*(?!\/))*\*\//
%import common.WS
%ignore WS
%ignore COMMENT
"""

Entry = tuple[str, tuple[str, ...], Any]
"""(name, labels, value). A block's value is a list of entries; an attribute's is a string, number, word or list."""


class BadSyntax(ValueError):
    """The text is not valid policy HCL; the message gives the line and column."""


@functools.cache
def _parser() -> lark.Lark:
    import lark  # imported late: the parser costs about 3 MiB, and most nodes never see a policy

    def unquote(token: Any) -> str:
        try:
            return _unescape(str(token)[1:-1])
        except (ValueError, OverflowError):
            raise BadSyntax(
                f'line {token.line}: {str(token)[:60]} has an invalid escape: use \\n, \\", \\\\, \\x41, \\101, '
                "\\u0041 and the like"
            ) from None

    @lark.v_args(inline=True)
    class Build(lark.Transformer[Any, Any]):
        """Builds entries during parsing."""

        def start(self, *entries: Entry) -> list[Entry]:
            return list(entries)

        body = start

        def attribute(self, name: str, value: Any) -> Entry:
            return name, (), value

        def block(self, name: str, *rest: Any) -> Entry:
            return name, tuple(unquote(label) for label in rest[:-1]), rest[-1]

        def name(self, word: Any) -> str:
            return str(word)

        def quoted(self, text: Any) -> str:
            return unquote(text)

        text = quoted

        def heredoc(self, token: Any) -> str:
            return _heredoc(str(token))

        def word(self, word: Any) -> Any:
            return ("word", str(word))

        def number(self, text: Any) -> float:
            return float(text) if "." in text else int(text)

        def listing(self, *values: Any) -> Any:
            return ("list", values)

    return lark.Lark(_GRAMMAR, parser="lalr", transformer=Build(), maybe_placeholders=False)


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


def _heredoc(token: str) -> str:
    """Return the lines between the markers; ``<<-`` removes their common indentation."""
    first, *lines, _ = token.split("\n")
    if first.startswith("<<-"):
        lines = textwrap.dedent("\n".join(lines)).split("\n") if lines else []
    return "".join(f"{line}\n" for line in lines)


def parse_hcl(text: str) -> list[Entry]:
    """Return the entries of a text. Raises BadSyntax."""
    import lark

    try:
        entries: Any = _parser().parse(text)
    except BadSyntax:
        raise
    except lark.exceptions.UnexpectedInput as error:
        line, column = getattr(error, "line", "?"), getattr(error, "column", "?")
        unexpected = getattr(error, "char", None) or str(getattr(error, "token", ""))
        instead = f", not {unexpected[:40]!r}" if unexpected.strip() else ""
        raise BadSyntax(f'line {line}, column {column}: expected NAME = "…" or NAME "…" {{ … }}{instead}') from None
    except lark.exceptions.VisitError as error:
        if isinstance(error.orig_exc, BadSyntax):
            raise error.orig_exc from None
        raise
    typed_entries: list[Entry] = entries
    return typed_entries
