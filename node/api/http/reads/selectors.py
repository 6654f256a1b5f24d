"""Validates filter expressions against the type of an endpoint's rows, and applies them in slices.

An expression with an unknown field would never match, and its empty result would look like a valid one.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from time import perf_counter
from types import NoneType, UnionType
from typing import Any, Literal, NotRequired, Union, get_args, get_origin, get_type_hints, is_typeddict

from msgspec import Struct, to_builtins

from node.backend.fairness.scheduler import pause
from raftstate.entries.entry_limits import REGEX_INSTRUCTIONS_MAX
from raftstate.model.values.filter import BadFilter, Branch, Comparison, compile_in_steps
from raftstate.model.values.regex import compile_regex

RowFilter = Callable[[Any], Awaitable[bool]]

PAUSE_EVERY_S = 0.0002
"""`pause` costs more than most comparisons."""
EXPRESSION_CHARS_MAX = 64 * 1024
"""Generated filters, such as Dapr's, have a comparison for each service."""
FILTERS_MAX = 256
CACHED_CHARS_MAX = 1024 * 1024
CACHED_INSTRUCTIONS_MAX = 2 * REGEX_INSTRUCTIONS_MAX
_FILTERS: dict[tuple[str, Any], tuple[RowFilter, int]] = {}
"""The most recently compiled filters, each with the instructions of its regular expressions."""
_field_types = cache(get_type_hints)

_BOOLEANS = frozenset({"true", "false", "1", "0", "t", "f"})
_UNTYPED = (Any, object)

_UNFILTERED = frozenset({"Definition"})
"""Fields that Consul's filters do not support either, because their content varies from row to row."""


async def row_filter(expression: str, row: Any) -> RowFilter:
    """Return the predicate of an expression. ``row``: the rows' type, a TypedDict or a Struct.

    Raises BadFilter unless each comparison fits the type.
    """
    if known := _FILTERS.get((expression, row)):
        return known[0]
    first = None
    instructions = 0

    def validate(comparison: Comparison) -> Any:
        nonlocal instructions
        zero = _validate(comparison, row)
        instructions += _instructions(comparison)
        if instructions > REGEX_INSTRUCTIONS_MAX:
            raise BadFilter(
                f"filter has regular expressions of more than {REGEX_INSTRUCTIONS_MAX:,} instructions: "
                "use fewer of them, or smaller repetitions"
            )
        return zero

    for step in compile_in_steps(expression, validate, length_max=EXPRESSION_CHARS_MAX):
        first = step
        await pause()
    pause_at = 0.0

    async def matches(item: Any) -> bool:
        nonlocal pause_at
        fields = to_builtins(item)
        outcome = first
        while isinstance(outcome, Branch):
            outcome = outcome.follow(fields)
            if perf_counter() >= pause_at:
                await pause()
                pause_at = perf_counter() + PAUSE_EVERY_S
        return bool(outcome)

    _FILTERS[expression, row] = matches, instructions
    while _is_cache_full():
        del _FILTERS[next(iter(_FILTERS))]
    return matches


def _instructions(comparison: Comparison) -> int:
    if comparison.operator != "matches":
        return 0
    try:
        return int(compile_regex(comparison.text).programsize)  # RE2 keeps it for the filter
    except ValueError:
        return 0  # the filter reports it


def _is_cache_full() -> bool:
    chars = sum(len(text) for text, *_ in _FILTERS)
    instructions = sum(size for _, size in _FILTERS.values())
    return len(_FILTERS) > FILTERS_MAX or chars > CACHED_CHARS_MAX or instructions > CACHED_INSTRUCTIONS_MAX


async def matching(items: Sequence[Any], matches: RowFilter | None) -> Sequence[Any]:
    """Return the items that pass a filter, if there is one."""
    return items if matches is None else [item for item in items if await matches(item)]


def _validate(comparison: Comparison, row: Any) -> Any:
    """Validate a comparison. Raises BadFilter.

    Rows may omit a numeric or boolean field whose value is zero. For such a field, return that value.
    """
    kind = row
    is_struct_field = True
    for depth, part in enumerate(comparison.path):
        is_struct_field = is_struct_field and (_has_fields(kind) or get_origin(kind) in (list, tuple))
        kind = _field(kind, part)
        if kind is None:
            raise BadFilter(f'Selector "{".".join(comparison.path[: depth + 1])}" is not valid')
    _check_value(comparison, kind)
    return kind() if is_struct_field and kind in (bool, int, float) else None


def _field(kind: Any, name: str) -> Any:
    """Return the type of a field, or None if it does not exist. For a list, look in its element type."""
    if kind in _UNTYPED:
        return Any
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin in (list, tuple):
        return arguments[0] if name.isascii() and name.isdigit() else _field(arguments[0], name)
    if origin is dict:
        return arguments[1]
    if not _has_fields(kind) or name in _UNFILTERED:
        return None
    fields = (
        {} if is_typeddict(kind) else dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    )
    hint = _field_types(kind).get(fields.get(name, name))
    return None if hint is None else _unwrap(hint)


def _has_fields(kind: Any) -> bool:
    return is_typeddict(kind) or (isinstance(kind, type) and issubclass(kind, Struct))


def _unwrap(kind: Any) -> Any:
    """Return a type without ``NotRequired`` and ``None``."""
    if get_origin(kind) is NotRequired:
        kind = get_args(kind)[0]
    if get_origin(kind) in (Union, UnionType):
        return next((arg for arg in get_args(kind) if arg is not NoneType), Any)
    return kind


def _check_value(comparison: Comparison, kind: Any) -> None:
    """Reject a comparison that no value of the type can satisfy."""
    path = ".".join(comparison.path)
    operator = comparison.operator
    text = comparison.text
    if kind in _UNTYPED or operator == "empty":
        return
    composite = _has_fields(kind) or get_origin(kind) in (dict, list, tuple)
    if composite and operator in ("equal", "matches"):
        raise BadFilter(f'Invalid match operator "{_OPERATOR_NAMES[operator]}" for selector "{path}"')
    if operator != "equal" or kind is str or get_origin(kind) is Literal:
        return
    if kind is bool and text.lower() not in _BOOLEANS:
        raise BadFilter(f'Failed to coerce value "{text[:40]}" for selector "{path}": expected true or false')
    if kind in (int, float):
        try:
            kind(text)
        except ValueError:
            raise BadFilter(
                f'Failed to coerce value "{text[:40]}" for selector "{path}": expected a number'
            ) from None


_OPERATOR_NAMES = {"equal": "Equal", "matches": "Matches"}
