"""Coerces configuration entries from user input into the form that is stored. Pure.

Templates and Terraform quote numbers and booleans, and people leave whitespace around names. Consul accepts both, as
well as a single value in place of a list. Replicas never coerce: stored entries already have the right types.

Source: mapstructure's ``WeaklyTypedInput``, which Consul's ``structs.DecodeConfigEntry`` uses.
"""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

from msgspec import inspect

from raftstate.entries.schema import BadEntry
from raftstate.entries.spelling import normalize_keys
from raftstate.model.values.durations import format_duration, input_duration_s

_INTEGER = re.compile(r"[+-]?[0-9]{1,19}", re.ASCII)
_NUMBER = re.compile(r"[+-]?([0-9]{1,19}\.?[0-9]{0,19}|\.[0-9]{1,19})(e[+-]?[0-9]{1,2})?", re.ASCII | re.IGNORECASE)
_BOOLEANS = dict.fromkeys(["1", "t", "T", "true", "TRUE", "True"], True) | dict.fromkeys(
    ["0", "f", "F", "false", "FALSE", "False"], False
)
_NAME_FIELDS = frozenset(
    (
        "Action", "DefaultSubset", "Destination", "Name", "NodeName", "Policy", "Protocol", "Service", "ServiceName",
        "ServiceSubset", "Source", "TemplateName",
    )
)  # fmt: skip
"""Fields whose values are stripped of surrounding whitespace."""


def normalized_entry(entry: Mapping[str, Any], schema: inspect.Type, kind: str, name: str) -> dict[str, Any]:
    """Return an entry with normalized keys, and values coerced to their types where possible.

    Raises :class:`BadEntry`.
    """
    try:
        coerced = _coerce(normalize_keys(entry, schema, kind, name), schema, "")
    except _Ambiguous as error:
        raise BadEntry(kind, name, error.field, str(error)) from None
    assert isinstance(coerced, dict)
    return coerced


class _Ambiguous(ValueError):
    """A value is ambiguous."""

    def __init__(self, field: str, text: str) -> None:
        super().__init__(text)
        self.field = field


def _coerce(value: Any, schema: inspect.Type, path: str) -> Any:
    if value is None:
        return None
    if isinstance(schema, inspect.UnionType):
        options = [item for item in schema.types if not isinstance(item, inspect.NoneType)]
        return _coerce(value, options[0], path) if len(options) == 1 else _coerce_duration(value, path)
    if isinstance(schema, inspect.StructType) and isinstance(value, Mapping):
        fields = {field.encode_name: field.type for field in schema.fields}
        return {
            key: _coerce(_strip_name(key, item), fields[key], f"{path}.{key}" if path else key)
            for key, item in value.items()
            if item is not None or _is_nullable(fields[key])
        }
    if isinstance(schema, inspect.DictType) and isinstance(value, Mapping):
        items = _with_normalized_protocol(value) if path == "Config" else value
        return {key: _coerce(item, schema.value_type, f"{path}[{key!r}]") for key, item in items.items()}
    if isinstance(schema, inspect.VarTupleType):
        values = value if isinstance(value, list | tuple) else [value] if value not in ("", {}) else []
        return [_coerce(item, schema.item_type, f"{path}[{position}]") for position, item in enumerate(values)]
    return _coerce_scalar(value, schema)


def _is_nullable(schema: inspect.Type) -> bool:
    """Whether a field is nullable. In other fields null means "omitted", which is how Go clients use it."""
    return isinstance(schema, inspect.NoneType | inspect.AnyType) or (
        isinstance(schema, inspect.UnionType) and any(isinstance(item, inspect.NoneType) for item in schema.types)
    )


def _strip_name(field: str, value: Any) -> Any:
    if field not in _NAME_FIELDS or not isinstance(value, str):
        return value
    return value.strip().lower() if field == "Protocol" else value.strip()


def _with_normalized_protocol(config: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the free-form ``Config`` of proxy-defaults, with its protocol normalized like a ``Protocol`` field."""
    return {
        key: _strip_name("Protocol", item) if str(key).lower() == "protocol" else item for key, item in config.items()
    }


def _coerce_scalar(value: Any, schema: inspect.Type) -> Any:
    """Coerce a scalar to ``schema``. If that is impossible, return it unchanged, for validation to reject."""
    text = value.strip() if isinstance(value, str) else None
    if isinstance(schema, inspect.StrType) and isinstance(value, int | float):
        return ("1" if value else "0") if isinstance(value, bool) else format(Decimal(repr(value)), "f")
    if isinstance(schema, inspect.BoolType):
        return bool(value) if text == "" or isinstance(value, int) else _BOOLEANS.get(str(text), value)
    if isinstance(schema, inspect.IntType | inspect.FloatType):
        if text == "" or isinstance(value, bool):
            return int(bool(value))
        if text is not None and _INTEGER.fullmatch(text):
            return int(text)
        if text is not None and isinstance(schema, inspect.FloatType) and _NUMBER.fullmatch(text):
            return float(text)
    return value


def _coerce_duration(value: Any, path: str) -> Any:
    """Convert a numeric duration to a string. Every field that may be either a number or a string is a duration."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return value
    try:
        return format_duration(input_duration_s(value))
    except ValueError as error:
        raise _Ambiguous(path, str(error)) from None
