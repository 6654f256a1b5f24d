"""Validates a configuration entry by visiting each of its *parts*: the entry itself and the structs nested in it."""

from collections.abc import Callable
from functools import cache
from typing import Any

import msgspec

from raftstate.entries.http_validation import (
    header_change_problems,
    match_input_problems,
    match_problems,
    redirect_problems,
    variable_problems,
)
from raftstate.entries.jwt import jwt_problems
from raftstate.entries.route_filters import cors_problems, cors_warnings, path_modifier_problems
from raftstate.entries.schema import Duration, NamespacedSchema, Problems, Schema, duration_problems
from raftstate.entries.unsupported import IGNORED_FIELDS, is_non_default
from raftstate.model.proxy.plan import HeaderChange, Match, Redirect
from raftstate.model.proxy.route_filters import Cors, PathModifier
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.input_warnings import warn

_PROBLEMS: dict[type, Callable[[Any], Problems]] = {
    HeaderChange: header_change_problems,
    Match: match_problems,
    Redirect: redirect_problems,
    Cors: cors_problems,
    PathModifier: path_modifier_problems,
}
_INPUT_PROBLEMS: dict[type, Callable[[Any], Problems]] = {
    HeaderChange: variable_problems,
    Match: match_input_problems,
    JwtRequirement: jwt_problems,
    Cors: cors_warnings,
}
"""Validators for model types that appear in both entries and plans, and so cannot validate themselves."""

_SCALAR_TYPES = (
    str,
    int,
    float,
    bool,
    Duration,
    tuple[str, ...],
    tuple[int, ...],
    dict[str, str],
    dict[str, str] | None,
)
"""Types of fields that hold no parts."""


def problems_of(entry: Any, *, check_tenancy: bool) -> Problems:
    """Yield the errors that replicas check for. ``check_tenancy``: also check ``Namespace`` and ``Partition``."""
    for at, part in _parts(entry, ""):
        for name, field in _durations(type(part)):
            allows_negative = isinstance(part, Schema) and part.allows_negative_durations
            yield from duration_problems(getattr(part, field), _path(at, name), allows_negative=allows_negative)
        if check_tenancy and isinstance(part, NamespacedSchema) and (part.namespace or part.partition):
            namespace = "" if part.accepts_all_namespaces and part.namespace == "*" else part.namespace
            for name, value in (("Namespace", namespace), ("Partition", part.partition)):
                if value not in ("", "default"):
                    yield _path(at, name), f"{value!r} is not supported: only 'default' exists, so omit the field"
        if isinstance(part, Schema):
            for name in part.required_fields:
                if not getattr(part, _fields(type(part))[name].name):
                    yield _path(at, name), "must not be empty"
            problems = part.problems()
        else:
            problems = _PROBLEMS.get(type(part), _no_problems)(part)
        for field, text in problems:
            yield _path(at, field), text


def input_problems_of(part: Any, at: str = "") -> Problems:
    """Yield the errors that apply only to user input. ``at`` is the part's path."""
    for where, item in _parts(part, at):
        if not isinstance(item, Schema):
            yield from _with_prefix(where, _INPUT_PROBLEMS.get(type(item), _no_problems)(item))
            continue
        fields = _fields(type(item))
        for name, (text, accepted) in item.unsupported_fields.items():
            if not is_non_default(getattr(item, fields[name].name), accepted):
                continue
            if name in IGNORED_FIELDS:
                warn(f"{_path(where, name)} is stored, but has no effect: {text}")
            else:
                yield _path(where, name), text
        yield from _with_prefix(where, item.input_problems())


def _no_problems(part: Any) -> Problems:
    return iter(())


def _parts(root: Any, at: str) -> list[tuple[str, msgspec.Struct]]:
    """Return the nested parts and then the part itself, each with its path."""
    found: list[tuple[str, msgspec.Struct]] = []
    _collect_parts(root, at, found)
    return found


def _collect_parts(part: Any, at: str, found: list[tuple[str, msgspec.Struct]]) -> None:
    if isinstance(part, msgspec.Struct):
        for name, field in _nested_fields(type(part)):
            if value := getattr(part, field):
                _collect_parts(value, f"{at}.{name}" if at else name, found)
        found.append((at, part))
    elif isinstance(part, tuple):
        for number, item in enumerate(part):
            _collect_parts(item, f"{at}[{number}]", found)
    elif isinstance(part, dict):
        for key, item in part.items():
            _collect_parts(item, f"{at}[{key!r}]", found)


@cache
def _fields(kind: Any) -> dict[str, msgspec.structs.FieldInfo]:
    """Return a part's fields by their names in entries."""
    return {field.encode_name: field for field in msgspec.structs.fields(kind)}


@cache
def _nested_fields(kind: Any) -> list[tuple[str, str]]:
    """Return the fields that may hold nested parts, as (name in entries, attribute name)."""
    return [(name, field.name) for name, field in _fields(kind).items() if field.type not in _SCALAR_TYPES]


@cache
def _durations(kind: Any) -> list[tuple[str, str]]:
    """Return the duration fields, as (name in entries, attribute name)."""
    return [(name, field.name) for name, field in _fields(kind).items() if field.type == Duration]


def _path(at: str, field: str) -> str:
    return f"{at}.{field}" if at and field else at or field


def _with_prefix(at: str, problems: Problems) -> Problems:
    return ((_path(at, field), text) for field, text in problems)
