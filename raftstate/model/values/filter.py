"""Consul's filter expressions: ``ServiceMeta.env == "prod" and (not "old" in ServiceTags or Port is empty)``.

:func:`compile_filter` returns a predicate over rows in Consul's JSON shape (built-in types). Selectors are dotted
names, ``Meta["a.b"]`` or JSON pointers such as ``"/Meta/a.b"``. Rows omit optional fields, so a missing field is
empty; it compares as its zero value if the caller supplies one.

A selector that passes through a list matches any element. As in Consul, that holds for every operator.

Work is bounded: length and nesting are limited here, and RE2 bounds the time of ``matches``.
That still allows seconds, so a caller can pause after each token and comparison: see `compile_in_steps` and `Branch`.

Source: Consul's "Filtering" page and hashicorp/go-bexpr's description of its language.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any, NamedTuple

lazy import lark  # the parser costs about 3 MiB, and most agents never see a filter
lazy from lark import LarkError

from raftstate.model.values.regex import compile_regex

MAX_EXPRESSION = 4096
"""The length of a stored expression, and of each comparison in any expression."""
MAX_PATTERNS = 512
"""More regular expressions than fit into a stored expression."""
MAX_DEPTH = 64
LIST_FIELDS = frozenset(
    {
        "Checks",
        "Upstreams",
        "Paths",
        "Ports",
        "ServicePorts",
        "LocalServicePorts",
        "Permissions",
        "Header",
        "Providers",
        "VerifyClaims",
    }
)
"""The fields of typed rows that are lists of objects. A row may omit an empty one."""

Predicate = Callable[[Any], bool]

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


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Branch:
    """A compiled expression: its first comparison, which leads to the next one or to the result."""

    test: Predicate
    if_true: Branch | bool
    if_false: Branch | bool

    def follow(self, row: Any) -> Branch | bool:
        """Run one comparison. Raises :class:`BadFilter`."""
        return self.if_true if self.test(row) else self.if_false


@lru_cache(maxsize=256)
def compile_filter(expression: str, is_undefined: Callable[[Comparison], bool] | None = None) -> Predicate:
    """Return the predicate of an expression. Raises :class:`BadFilter`.

    A comparison that ``is_undefined`` fails closed: like SQL's NULL, neither it nor its negation is true.
    """
    *_, first = compile_in_steps(expression, is_undefined=is_undefined)

    def matches(row: Any) -> bool:
        outcome = first
        while isinstance(outcome, Branch):
            outcome = outcome.follow(row)
        return bool(outcome)

    return matches


def comparisons(expression: str) -> list[Comparison]:
    """Return all comparisons of an expression. Raises :class:`BadFilter`."""
    compile_filter(expression)
    return _comparisons(_parser().parse(expression))


def patterns_in(expression: str) -> list[str]:
    """Return the regular expressions in an expression without compiling them; none if it is malformed."""
    try:
        return [
            comparison.text
            for comparison in _comparisons(_parser().parse(expression))
            if comparison.operator == "matches"
        ]
    except LarkError, BadFilter, RecursionError:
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


def compile_in_steps(
    expression: str,
    zero_of: Callable[[Comparison], Any] = lambda _: None,
    is_undefined: Callable[[Comparison], bool] | None = None,
    length_max: int = MAX_EXPRESSION,
) -> Generator[Branch | bool | None]:
    """Yield None after each short step, and finally the compiled expression. Raises :class:`BadFilter`.

    ``zero_of`` returns the value of a comparison's field in the rows that omit it. It may reject the comparison.
    """

    def build(
        tree: Any, if_true: Branch | bool, if_false: Branch | bool, depth: int, *, is_negated: bool
    ) -> Generator[None, None, Branch | bool]:
        if depth > MAX_DEPTH:
            raise BadFilter(f"filter is nested deeper than {MAX_DEPTH}")
        if tree.data == "any_of":
            for child in reversed(tree.children):
                if_false = yield from build(child, if_true, if_false, depth + 1, is_negated=is_negated)
            return if_false
        if tree.data == "all_of":
            for child in reversed(tree.children):
                if_true = yield from build(child, if_true, if_false, depth + 1, is_negated=is_negated)
            return if_true
        if tree.data == "negate":
            return (yield from build(tree.children[0], if_false, if_true, depth + 1, is_negated=not is_negated))
        yield None
        (comparison,) = _comparisons(tree)
        test = _test(comparison, zero_of(comparison), wanted=not tree.data.startswith("not_"))
        if is_undefined is not None and is_undefined(comparison):
            return if_true if is_negated else if_false
        return Branch(test, if_true, if_false)

    tree = yield from _parse(expression, length_max)
    first = yield from build(tree, if_true=True, if_false=False, depth=0, is_negated=False)
    yield first


def _parse(expression: str, length_max: int) -> Generator[None, None, Any]:
    if len(expression) > length_max:
        raise BadFilter(f"filter is longer than {length_max} characters")
    parser = _parser().parse_interactive(expression)
    last_token = None
    patterns = 0
    comparison_start = 0
    try:
        for token in parser.iter_parse():
            last_token = token
            patterns += token.type == "MATCHES"
            if patterns > MAX_PATTERNS:
                raise BadFilter(f"filter has more than {MAX_PATTERNS} regular expressions")
            if token.type in ("AND", "OR"):
                comparison_start = token.end_pos
            if token.end_pos - comparison_start > MAX_EXPRESSION:
                raise BadFilter(f"filter has a comparison of more than {MAX_EXPRESSION} characters")
            yield None
        return parser.feed_eof(last_token)
    except lark.exceptions.UnexpectedInput as error:
        column = getattr(error, "column", 0)
        raise BadFilter(f"filter expression is malformed at column {column}: {expression[:200]!r}") from error
    except lark.exceptions.LarkError as error:
        raise BadFilter(f"filter expression is malformed: {expression[:200]!r}") from error


def _test(comparison: Comparison, zero: Any, *, wanted: bool) -> Predicate:
    """Return the test of a row. ``wanted`` is False for a negated operator."""
    path = comparison.path
    holds = _test_of_value(comparison, zero)
    return lambda row: wanted in map(holds, _each_value(row, path))


def _test_of_value(comparison: Comparison, zero: Any) -> Predicate:
    _, kind, text = comparison
    if kind == "empty":
        return _is_empty
    if kind == "equal":
        return lambda value: _equals(zero if value is None else value, text)
    if kind == "matches":
        try:
            pattern = compile_regex(text)
        except ValueError as error:
            raise BadFilter(f"filter has an invalid regular expression {text[:80]!r}: {error}") from error
        return lambda value: isinstance(value, str) and pattern.search(value) is not None
    return lambda value: _contains(value, text)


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


def _each_value(value: Any, path: tuple[str, ...]) -> list[Any]:
    """Return the values that a selector matches: one for each element of a list, and so none for an empty list."""
    for depth, part in enumerate(path):
        if not isinstance(value, list | tuple):
            value = value.get(part) if isinstance(value, dict) else None
            if value is None and part in LIST_FIELDS and depth + 1 < len(path):
                value = ()
        elif part.isdigit() and part.isascii():
            value = value[int(part)] if int(part) < len(value) else None
        else:
            return [found for item in value for found in _each_value(item, path[depth:])]
    return [value]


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
