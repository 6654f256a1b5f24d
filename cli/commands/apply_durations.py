"""Durations that are stored as numbers, rewritten with a unit.

Servers read a stored number as nanoseconds. In a file, a small number means seconds and an ambiguous one is rejected,
so an export has to spell out the unit to keep the meaning.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec.inspect as shape

from raftstate.chain import KINDS
from raftstate.chain.schema import Duration, type_info_of
from raftstate.model.durations import format_duration, parse_duration_s
from raftstate.model.input_warnings import warn

_PLAUSIBLE_NS_MIN = 1_000_000


def with_units(kind: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored entry in which every duration is a string with a unit."""
    result: dict[str, Any] = _replace_numbers(entry, type_info_of(KINDS[kind].schema), _with_unit)
    return result


def warn_missing_units(kind: str, entry: Mapping[str, Any]) -> None:
    """Warn of stored durations so short that seconds or milliseconds were probably meant."""

    def check(number: float) -> None:
        if 0 < number < _PLAUSIBLE_NS_MIN:
            warn(
                f"{kind} {entry['Name']!r}: the duration {number} is stored without a unit and means"
                f' {_with_unit(number)}. If that is wrong, write it again as "{number}s" or "{number}ms"'
            )

    _replace_numbers(entry, type_info_of(KINDS[kind].schema), check)


def _with_unit(nanoseconds: float) -> str:
    return format_duration(parse_duration_s(nanoseconds))


def _replace_numbers(value: Any, type_info: shape.Type, replace: Callable[[float], Any]) -> Any:
    """Return a copy of a value in which ``replace`` is applied to each duration that is a number."""
    if type_info == type_info_of(Duration):
        return replace(value) if type(value) in (int, float) else value
    match type_info, value:
        case shape.UnionType(), _:
            for member in type_info.types:
                value = _replace_numbers(value, member, replace)
        case shape.StructType(), Mapping():
            fields = {field.encode_name: field.type for field in type_info.fields}
            return {key: _replace_numbers(value[key], fields.get(key, shape.AnyType()), replace) for key in value}
        case shape.DictType(), Mapping():
            return {key: _replace_numbers(item, type_info.value_type, replace) for key, item in value.items()}
        case shape.VarTupleType(), list():
            return [_replace_numbers(item, type_info.item_type, replace) for item in value]
    return value
