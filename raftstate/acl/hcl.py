"""HCL as policies and configuration files use it: attributes, labelled blocks and comments.

Source: HashiCorp's HCL 1 specification. Agents and commands parse HCL at startup, where importing a parser generator
and building its tables would take 100 ms. This grammar needs neither:

    entry = (word | string) ("=" value | (word | string)* body) [","]
    body  = "{" entry* "}"
    value = string | heredoc | word | number | body | "[" [value ("," value)* [","]] "]"
"""

from contextlib import suppress
from typing import Any

from raftstate.acl.hcl_tokens import BadSyntax as BadSyntax
from raftstate.acl.hcl_tokens import Token, difference_from_consul, heredoc_of, number_of, string_of, tokens_of
from raftstate.model.values.input_warnings import warn

DEPTH_MAX = 100
"""Each block, list and label is a level."""

Entry = tuple[str, tuple[str, ...], Any]
"""(name, labels, value). A block's value is a list of entries; an attribute's is a string, number, word or list."""


def parse_hcl(text: str) -> list[Entry]:
    """Return the entries of a text. Raises BadSyntax."""
    if "${" in text:
        # Stored rules and exported files may have an unclosed "${" in a string, which must keep its meaning.
        with suppress(BadSyntax):
            return _Parser(text, is_plain=True).document()
    return _Parser(text, is_plain=False).document()


class _Parser:
    """A recursive descent parser with one token of lookahead.

    With ``is_plain``, every unescaped quote ends its string. Labels then need quotes, or ``"${f("x")}"`` would be
    taken for three labels.
    """

    def __init__(self, text: str, *, is_plain: bool) -> None:
        self._text = text
        self._is_plain = is_plain
        self._tokens = tokens_of(text, interpolates=not is_plain)
        self._next = next(self._tokens)
        self._previous = self._next
        self._warnings: list[str] = []

    def document(self) -> list[Entry]:
        entries = []
        while self._next.kind != "end":
            entries.append(self._entry(0))
        for warning in self._warnings:
            warn(warning)
        return entries

    def _entry(self, depth: int) -> Entry:
        name = self._name()
        labels = []
        if self._accept("="):
            value = self._value(depth)
        else:
            while not self._accept("{"):
                labels.append(self._string() if self._is_plain else self._name())
            value = self._body(depth + len(labels) + 1)
        self._accept(",")
        return name, tuple(labels), value

    def _body(self, depth: int) -> list[Entry]:
        self._check_depth(depth)
        entries = []
        while not self._accept("}"):
            entries.append(self._entry(depth))
        return entries

    def _list(self, depth: int) -> tuple[Any, ...]:
        self._check_depth(depth)
        values = []
        while not self._accept("]"):
            values.append(self._value(depth))
            if not self._accept(",") and self._next.text != "]":
                raise self._unexpected()
        return tuple(values)

    def _value(self, depth: int) -> Any:
        if self._accept("{"):
            return self._body(depth + 1)
        if self._accept("["):
            return "list", self._list(depth + 1)
        if self._next.kind == "word":
            return "word", self._take().text
        if self._next.kind not in ("heredoc", "number"):
            return self._string()
        token = self._take()
        value = heredoc_of(token) if token.kind == "heredoc" else number_of(token)
        if difference := difference_from_consul(token):
            self._warnings.append(f"line {token.line}: {difference}")
        return value

    def _name(self) -> str:
        return self._take().text if self._next.kind == "word" else self._string()

    def _string(self) -> str:
        if self._next.kind != "string":
            raise self._unexpected()
        return string_of(self._take())

    def _take(self) -> Token:
        self._previous = self._next
        self._next = next(self._tokens)
        return self._previous

    def _accept(self, symbol: str) -> bool:
        """Take the next token if it is this symbol."""
        if self._next.text != symbol:
            return False
        self._take()
        return True

    def _check_depth(self, depth: int) -> None:
        if depth > DEPTH_MAX:
            raise BadSyntax(f"line {self._previous.line}: more than {DEPTH_MAX} levels of nesting or labels")

    def _unexpected(self) -> BadSyntax:
        found = self._next.text
        token = self._next if found else self._previous
        column = token.start - self._text.rfind("\n", 0, token.start)
        instead = f", not {found[:40]!r}" if found.strip() else ""
        return BadSyntax(f'line {token.line}, column {column}: expected NAME = "…" or NAME "…" {{ … }}{instead}')
