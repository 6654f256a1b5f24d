"""Normalizes the keys of configuration entries to the spelling of Consul's API."""

from collections.abc import Mapping
from contextlib import suppress
from functools import cache, reduce
from typing import Any

from msgspec import inspect

from raftstate.entries.schema import BadEntry
from raftstate.model.values.neutral import can_ignore

Unknown = dict[str, list[str]]
"""The paths of unknown fields, keyed by the comma-separated names of the fields that are valid there."""


def normalize_keys(entry: Mapping[str, Any], schema: inspect.Type, kind: str, name: str) -> dict[str, Any]:
    """Return an entry with normalized keys. ``schema`` is the msgspec type of its schema.

    Raises :class:`BadEntry`, which lists all unknown keys.
    """
    if isinstance(schema, inspect.StructType):
        with suppress(KeyError):
            return dict(_copy_if_normalized(entry, _layout_of(schema.cls)))
    unknown: Unknown = {}
    normalized = _normalize(entry, schema, kind, name, "", unknown)
    assert isinstance(normalized, dict)
    if unknown:
        texts = []
        for known, fields in unknown.items():
            what = "unknown field" if len(fields) == 1 else "unknown fields"
            texts.append((", ".join(fields)[:200], f"{what}; known: {known}"))
        (first, text), *rest = texts
        raise BadEntry(kind, name, first, "; ".join((text, *map(": ".join, rest))))
    return normalized


def without_ignorable(value: Any, schema: inspect.Type) -> Any:
    """Return a user's entry without the unknown fields that have zero values; see `can_ignore`."""
    if isinstance(schema, inspect.UnionType):
        return reduce(without_ignorable, schema.types, value)
    if isinstance(schema, inspect.VarTupleType) and isinstance(value, list):
        return [without_ignorable(item, schema.item_type) for item in value]
    if isinstance(schema, inspect.DictType) and isinstance(value, Mapping):
        return {key: without_ignorable(item, schema.value_type) for key, item in value.items()}
    if not (isinstance(schema, inspect.StructType) and isinstance(value, Mapping)):
        return value
    known = _fields_of(schema.cls)
    kept = {}
    for key, item in value.items():
        folded = str(key).replace("_", "").lower()
        if folded in known:
            kept[key] = without_ignorable(item, known[folded].type)
        elif not can_ignore(folded, item, known):
            kept[key] = item
    return kept


def _copy_if_normalized(value: Any, layout: Any) -> Any:
    """Fast path for an entry that is normalized already, as those in the log are. Raises KeyError for any other."""
    if value is None:
        return None
    kind = type(layout)
    if kind is list and type(value) in (list, tuple):
        return list(value) if layout[0] is None else [_copy_if_normalized(item, layout[0]) for item in value]
    if kind is list or type(value) is not dict:
        raise KeyError
    if kind is tuple:
        return {
            str(key): item if layout[0] is None else _copy_if_normalized(item, layout[0])
            for key, item in value.items()
        }
    result = value.copy()
    for key, item in value.items():
        if (inner := layout[key]) is not None:
            result[key] = _copy_if_normalized(item, inner)
    return result


@cache
def _layout_of(struct: Any) -> Any:
    return _layout(inspect.type_info(struct))


def _layout(schema: inspect.Type) -> Any:
    """Describe a struct as ``{key: field}``, a list as ``[item]``, a map as ``(value,)`` and a scalar as None."""
    if isinstance(schema, inspect.UnionType):
        return next((layout for layout in map(_layout, schema.types) if layout is not None), None)
    if isinstance(schema, inspect.VarTupleType):
        return [_layout(schema.item_type)]
    if isinstance(schema, inspect.DictType):
        return (_layout(schema.value_type),)
    if isinstance(schema, inspect.StructType):
        return {field.encode_name: _layout(field.type) for field in schema.fields if "_" not in field.encode_name}
    return None


def _normalize(value: Any, schema: inspect.Type, kind: str, name: str, path: str, unknown: Unknown) -> Any:
    """Return ``value`` with the keys of structs in their wire spelling."""
    if isinstance(schema, inspect.UnionType):
        containers = [
            item
            for item in schema.types
            if isinstance(item, inspect.StructType | inspect.VarTupleType | inspect.DictType)
        ]
        return (
            _normalize(value, containers[0], kind, name, path, unknown) if containers and value is not None else value
        )
    if isinstance(schema, inspect.VarTupleType) and isinstance(schema.item_type, inspect.StructType):
        value = [value] if isinstance(value, Mapping) else value  # in HCL, a single block is not a list
    if isinstance(schema, inspect.VarTupleType) and isinstance(value, list | tuple):
        return [
            _normalize(item, schema.item_type, kind, name, f"{path}[{n}]", unknown) for n, item in enumerate(value)
        ]
    if isinstance(schema, inspect.DictType) and isinstance(value, Mapping):
        return {
            str(key): _normalize(item, schema.value_type, kind, name, f"{path}[{key!r}]", unknown)
            for key, item in value.items()
        }
    if not isinstance(schema, inspect.StructType):
        return value
    if isinstance(value, list | tuple) and len(value) == 1 and path and not path.endswith("]"):
        value = value[0]  # HCL's JSON form wraps a block in a list
    if not isinstance(value, Mapping):
        return value
    known = _fields_of(schema.cls)
    normalized: dict[str, Any] = {}
    for key, item in value.items():
        field = known.get(str(key).replace("_", "").lower())
        where = f"{path}.{key}" if path else str(key)
        if field is None:
            names = ", ".join(sorted(item.encode_name for item in schema.fields))
            unknown.setdefault(names, []).append(where[:200])
            continue
        if field.encode_name in normalized:
            raise BadEntry(kind, name, where, "is specified twice")
        inner = f"{path}.{field.encode_name}" if path else field.encode_name
        normalized[field.encode_name] = _normalize(item, field.type, kind, name, inner, unknown)
    return normalized


@cache
def _fields_of(struct: Any) -> dict[str, inspect.Field]:
    """Return the fields of a struct by their names in lower case."""
    schema = inspect.type_info(struct)
    assert isinstance(schema, inspect.StructType)
    return {field.encode_name.lower(): field for field in schema.fields}
