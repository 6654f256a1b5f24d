"""Consul's filter expressions: ``ServiceMeta.env == "prod" and (not "old" in ServiceTags or Port is empty)``.

:func:`compile_filter` returns a predicate over rows in Consul's JSON shape (built-in types). Selectors are dotted
names, ``Meta["a.b"]`` or JSON pointers such as ``"/Meta/a.b"``. Rows omit optional fields, so a missing field is
empty; it compares as its zero value if the caller lists it in `OmittedFields`. A selector that passes through a list
matches any element. Work is bounded: length and nesting are limited here, and RE2 bounds the time of ``matches``.

Source: Consul's "Filtering" page and hashicorp/go-bexpr's description of its language.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, NamedTuple

from raftstate.model.regex import compile_regex

MAX_EXPRESSION = 4096
MAX_DEPTH = 64

Predicate = Callable[[Any], bool]
OmittedFields = tuple[tuple[tuple[str, ...], str], ...]
"""Paths of fields that rows omit when they are zero, each with its type: ``bool``, ``int`` or ``float``."""
_ZEROS: dict[str, Any] = {"bool": False, "int": 0, "float": 0.0}

_GRAMMAR = r"""
    ?start: any_of
    ?any_of: all_of ("or" all_of)*
    ?all_of: term ("and" term)*
    ?term: "not" term -> negate
         | "(" any_of ")"
         | operand "==" operand -> equal
         | operand "!=" operand -> not_equal
         | operand "is" "empty" -> empty
         | operand "is" "not" "empty" -> not_empty
         | operand "matches" operand -> matches
         | operand "not" "matches" operand -> not_matches
         | operand "contains" operand -> contains
         | operand "not" "contains" operand -> not_contains
         | operand "in" operand -> within
         | operand "not" "in" operand -> not_within
    operand: NAME part* -> path
           | STRING -> string
           | RAW -> raw
           | NUMBER -> number
    part: "." NAME | "." INDEX | "[" STRING "]" | "[" RAW "]"
    STRING: /"(?:[^"\\]|\\.)*"/
    RAW: /`[^`]*`/
    NUMBER: /-?[0-9]+(?:\.[0-9]+)?/
    INDEX: /[0-9]+/
    NAME: /[A-Za-z][A-Za-z0-9_\/-]*/
    %ignore /[ \t\r\n]+/
"""


@cache
def _parser() -> Any:
    import lark  # imported late: the parser costs about 3 MiB, and most agents never see a filter

    return lark.Lark(_GRAMMAR, parser="lalr", maybe_placeholders=False)


def load_parser() -> None:
    """Build the parser ahead of its first use, which takes about 100 ms."""
    _parser()


class BadFilter(ValueError):
    """The expression is malformed or compares incompatible types; the message says where."""


class Comparison(NamedTuple):
    """One comparison of an expression; the operator is ``equal``, ``matches``, ``contains`` or ``empty``."""

    path: tuple[str, ...]
    operator: str
    text: str = ""


def compile_filter(
    expression: str, omitted: OmittedFields = (), is_undefined: Callable[[Comparison], bool] | None = None
) -> Predicate:
    """Return the predicate of an expression. Raises :class:`BadFilter`.

    A comparison that ``is_undefined`` fails closed: like SQL's NULL, neither it nor its negation is true.
    """
    if len(expression) > MAX_EXPRESSION:
        raise BadFilter(f"filter is longer than {MAX_EXPRESSION} characters")
    return _compile(expression, omitted, is_undefined)


def comparisons(expression: str) -> list[Comparison]:
    """Return all comparisons of an expression. Raises :class:`BadFilter`."""
    compile_filter(expression)
    return _comparisons(_parser().parse(expression))


def patterns_in(expression: str) -> list[str]:
    """Return the regular expressions in an expression without compiling them; none if it is malformed."""
    from lark import LarkError

    try:
        return [
            comparison.text
            for comparison in _comparisons(_parser().parse(expression))
            if comparison.operator == "matches"
        ]
    except (LarkError, BadFilter, RecursionError):
        return []


def _comparisons(parsed: Any) -> list[Comparison]:
    result = []
    for tree in parsed.iter_subtrees():
        operator = str(tree.data).removeprefix("not_")
        if operator == "empty":
            result.append(Comparison(_path(tree.children[0]), operator))
        elif operator in ("equal", "matches", "contains", "within"):
            selector, literal = _selector_and_value(operator, tree.children)
            result.append(
                Comparison(_path(selector), "contains" if operator == "within" else operator, _text(literal))
            )
    return result


@lru_cache(maxsize=256)
def _compile(expression: str, omitted: OmittedFields, is_undefined: Callable[[Comparison], bool] | None) -> Predicate:
    parser = _parser()
    import lark

    try:
        tree = parser.parse(expression)
    except lark.exceptions.UnexpectedInput as error:
        column = getattr(error, "column", 0)
        raise BadFilter(f"filter expression is malformed at column {column}: {expression[:200]!r}") from error
    except lark.exceptions.LarkError as error:
        raise BadFilter(f"filter expression is malformed: {expression[:200]!r}") from error
    zero_types = dict(omitted)

    def build(tree: Any, depth: int, *, is_negated: bool) -> Predicate:
        if depth > MAX_DEPTH:
            raise BadFilter(f"filter is nested deeper than {MAX_DEPTH}")
        kind = tree.data
        if kind in ("any_of", "all_of"):
            parts = [build(child, depth + 1, is_negated=is_negated) for child in tree.children]
            combine = any if kind == "any_of" else all
            return lambda row: combine(part(row) for part in parts)
        if kind == "negate":
            return _not(build(tree.children[0], depth + 1, is_negated=not is_negated))
        predicate = _comparison(kind.removeprefix("not_"), tree.children, zero_types)
        if is_undefined is not None and is_undefined(_comparisons(tree)[0]):
            return lambda _: is_negated
        return _not(predicate) if kind.startswith("not_") else predicate

    return build(tree, 0, is_negated=False)


def _not(inner: Predicate) -> Predicate:
    return lambda row: not inner(row)


def _comparison(kind: str, operands: list[Any], omitted: dict[tuple[str, ...], str]) -> Predicate:
    if kind == "empty":
        path = _path(operands[0])
        return lambda row: all(_is_empty(value) for value in _select(row, path))
    selector, literal = _selector_and_value(kind, operands)
    path, text = _path(selector), _text(literal)
    if kind == "equal":
        zero = _ZEROS.get(omitted.get(path, ""))
        return lambda row: any(_equals(zero if value is None else value, text) for value in _select(row, path))
    if kind == "matches":
        try:
            pattern = compile_regex(text)
        except ValueError as error:
            raise BadFilter(f"filter has an invalid regular expression {text[:80]!r}: {error}") from error
        return lambda row: any(
            isinstance(value, str) and pattern.search(value) is not None for value in _select(row, path)
        )
    return lambda row: any(_contains(value, text) for value in _select(row, path))


def _selector_and_value(kind: str, operands: list[Any]) -> tuple[Any, Any]:
    """Return the selector and the value of a comparison."""
    return (operands[1], operands[0]) if kind == "within" else (operands[0], operands[1])


def _path(operand: Any) -> tuple[str, ...]:
    """Return a selector's parts. A string that is a JSON pointer is a selector as well."""
    if operand.data == "path":
        first, *rest = operand.children
        parts = [str(first)]
        for part in rest:
            token = part.children[0]
            parts.append(_unquote(str(token)) if token.type in ("STRING", "RAW") else str(token))
        return tuple(parts)
    if operand.data == "string":
        text = _unquote(str(operand.children[0]))
        if text.startswith("/") and len(text) > 1:
            return tuple(part.replace("~1", "/").replace("~0", "~") for part in text[1:].split("/"))
    raise BadFilter(f"filter needs a field name in place of {operand.children[0]!s}")


def _text(operand: Any) -> str:
    if operand.data == "path":
        return ".".join(str(part if isinstance(part, str) else part.children[0]) for part in operand.children)
    token = str(operand.children[0])
    return token if operand.data == "number" else _unquote(token)


def _unquote(token: str) -> str:
    if token.startswith("`"):
        return token[1:-1]
    out, characters = [], iter(token[1:-1])
    for character in characters:
        if character != "\\":
            out.append(character)
            continue
        escaped = next(characters, "\\")
        out.append({"n": "\n", "t": "\t", "r": "\r"}.get(escaped, escaped))
    return "".join(out)


def _select(row: Any, path: tuple[str, ...]) -> list[Any]:
    """Return the values that a selector matches, or ``[None]`` if there are none."""
    values = [row]
    for part in path:
        children: list[Any] = []
        for value in values:
            if isinstance(value, dict):
                if part in value:
                    children.append(value[part])
            elif isinstance(value, list | tuple):
                if part.isdigit() and part.isascii():
                    children.extend(value[int(part) : int(part) + 1])
                else:
                    children.extend(item[part] for item in value if isinstance(item, dict) and part in item)
        values = children
    return values or [None]


def _is_empty(value: Any) -> bool:
    return value is None or (isinstance(value, str | list | tuple | dict) and not value)


def _equals(value: Any, text: str) -> bool:
    if value is None:
        return text == ""
    if isinstance(value, bool):
        if text.lower() in ("true", "false", "1", "0", "t", "f"):
            return value == (text.lower() in ("true", "1", "t"))
        raise BadFilter(f"filter compares a boolean with {text[:40]!r}")
    if isinstance(value, int | float):
        try:
            return value == (int(text) if isinstance(value, int) else float(text))
        except ValueError:
            raise BadFilter(f"filter compares a number with {text[:40]!r}") from None
    if isinstance(value, str):
        return value == text
    raise BadFilter("filter compares a list or map with ==; use in, contains or is empty")


def _contains(value: Any, text: str) -> bool:
    if isinstance(value, str | dict):
        return text in value
    if isinstance(value, list | tuple):
        return any(isinstance(item, str | int | float) and _equals(item, text) for item in value)
    return False
