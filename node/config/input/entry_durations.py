"""Rewrites the durations of a configuration entry, each of which is stored as a string or as nanoseconds. Pure."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec.inspect as shape

from raftstate.entries import KINDS
from raftstate.entries.schema import Duration, type_info_of
from raftstate.model.values.durations import parse_duration_s

_STRINGS_IN_GO = {"service-router": ("Routes",), "service-resolver": ("ConnectTimeout", "RequestTimeout")}
"""By kind, the top-level fields whose durations Consul's Go client decodes from strings."""
_DURATION = type_info_of(Duration)
_FIELD_TYPES: dict[type, dict[str, shape.Type]] = {}


def map_durations(kind: str, entry: Mapping[str, Any], replace: Callable[[Duration], Any]) -> dict[str, Any]:
    """Return a copy of an entry in which ``replace`` is applied to each duration."""
    result: dict[str, Any] = _replace(entry, type_info_of(KINDS[kind].schema), replace)
    return result


def with_go_durations(kind: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored entry with durations that Consul's Go client can decode: nanoseconds, with few exceptions.

    Source: the ``time.Duration`` fields and ``UnmarshalJSON`` methods in Consul's ``api/config_entry*.go``.
    """
    converted = map_durations(kind, entry, lambda value: round(parse_duration_s(value) * 1e9))
    return converted | {key: entry[key] for key in _STRINGS_IN_GO.get(kind, ()) if key in entry}


def _field_types(struct: shape.StructType) -> dict[str, shape.Type]:
    if struct.cls not in _FIELD_TYPES:
        _FIELD_TYPES[struct.cls] = {field.encode_name: field.type for field in struct.fields}
    return _FIELD_TYPES[struct.cls]


def _replace(value: Any, type_info: shape.Type, replace: Callable[[Duration], Any]) -> Any:
    if type_info == _DURATION:
        return replace(value) if type(value) in (str, int, float) else value
    match type_info, value:
        case shape.UnionType(), _:
            for member in type_info.types:
                value = _replace(value, member, replace)
        case shape.StructType(), Mapping():
            fields = _field_types(type_info)
            return {
                key: _replace(item, fields[key], replace) if key in fields else item for key, item in value.items()
            }
        case shape.DictType(), Mapping():
            return {key: _replace(item, type_info.value_type, replace) for key, item in value.items()}
        case shape.VarTupleType(), list():
            return [_replace(item, type_info.item_type, replace) for item in value]
    return value
