"""Describes how types are encoded, and finds incompatible differences between two descriptions.

Types are compared by structure, starting from named formats. Python names do not count unless they are encoded, so a
class or field can be renamed as long as it keeps its ``tag=`` or ``name=``.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any, TypedDict

import msgspec
from msgspec import inspect

Shape = Any
"""A scalar type's name, or ``{kind: detail}`` for a list, tuple, dict, union, set of literal values or record."""


class Record(TypedDict):
    """A struct, dataclass or TypedDict."""

    array: bool
    """Whether fields are encoded by position rather than by name."""
    tag: list[Any]
    """The tag's field and value; empty if it has none."""
    fields: dict[str, list[Any]]
    """For each field its shape, followed by its default if it is optional."""


class Schema(TypedDict):
    """The shape of each format, and the records that the shapes refer to. The keys of records are only labels."""

    formats: dict[str, Shape]
    records: dict[str, Record]


_COMPUTED = "<computed>"
"""Stands for a default that is not a scalar."""


def describe(formats: Mapping[str, Any]) -> Schema:
    """Return the schema of these types, by format name."""
    records: dict[str, Record] = {}
    shapes = {name: _shape(inspect.type_info(formats[name]), records) for name in sorted(formats)}
    return {"formats": shapes, "records": dict(sorted(records.items()))}


def label(cls: Any) -> str:
    """Return the key of a class among the records."""
    return f"{cls.__module__}.{cls.__qualname__}"


def _shape(info: inspect.Type, records: dict[str, Record]) -> Shape:
    match info:
        case inspect.Metadata():
            return _shape(info.type, records)
        case inspect.CollectionType():
            return {"list": [_shape(info.item_type, records)]}
        case inspect.TupleType():
            return {"tuple": [_shape(item, records) for item in info.item_types]}
        case inspect.DictType():
            return {"dict": [_shape(info.key_type, records), _shape(info.value_type, records)]}
        case inspect.UnionType():
            return {"union": [_shape(member, records) for member in info.types]}
        case inspect.LiteralType():
            return {"values": list(info.values)}
        case inspect.EnumType():
            return {"values": [member.value for member in info.cls]}
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType() | inspect.NamedTupleType():
            key = label(info.cls)
            if key not in records:
                array = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
                tag = [info.tag_field, info.tag] if isinstance(info, inspect.StructType) and info.tag_field else []
                records[key] = {"array": array, "tag": tag, "fields": {}}  # first, as a type may contain itself
                for field in info.fields:
                    records[key]["fields"][field.encode_name] = [_shape(field.type, records), *_default(field)]
            return {"record": key}
        case _:
            return type(info).__name__.removesuffix("Type").lower()


def _default(field: inspect.Field) -> list[Any]:
    if field.required:
        return []
    scalar = field.default is not msgspec.NODEFAULT and isinstance(field.default, str | int | float | None)
    return [field.default if scalar else _COMPUTED]


def incompatibilities(recorded: Schema, current: Schema) -> list[str]:
    """Return each change that stops the current code from reading what was recorded, or changes its meaning."""
    comparison = _Comparison(recorded["records"], current["records"])
    found: list[str] = []
    for name, shape in recorded["formats"].items():
        if name in current["formats"]:
            found += comparison.shapes(name, shape, current["formats"][name])
        else:
            found.append(f"{name}: removed or renamed")
    return found


class _Comparison:
    def __init__(self, old: dict[str, Record], new: dict[str, Record]) -> None:
        self._old, self._new = old, new
        self._compared: set[tuple[str, str]] = set()

    def shapes(self, path: str, old: Shape, new: Shape) -> Iterator[str]:
        if new == "any":
            return
        candidates = {self._identity(member, self._new): member for member in _members(new)}
        for member in _members(old):
            identity = self._identity(member, self._old)
            if identity not in candidates:
                yield f"{path}: was {identity}, is {' or '.join(candidates)}"
            elif isinstance(member, dict):
                yield from self._details(path, member, candidates[identity])

    @staticmethod
    def _identity(shape: Shape, records: dict[str, Record]) -> str:
        """Return what a decoder uses to tell the members of a union apart."""
        if isinstance(shape, str):
            return shape
        ((kind, detail),) = shape.items()
        if kind == "record":
            record = records[detail]
            layout = "an array" if record["array"] else "an object"
            return layout + (" with the tag {}={!r}".format(*record["tag"]) if record["tag"] else "")
        return f"a tuple of {len(detail)}" if kind == "tuple" else kind

    def _details(self, path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
        ((kind, detail),) = old.items()
        if kind == "values":
            yield from (f"{path}: the value {value!r} is removed" for value in detail if value not in new[kind])
        elif kind != "record":
            for old_item, new_item in zip(detail, new[kind], strict=True):
                yield from self.shapes(f"{path}[]", old_item, new_item)
        elif (detail, new[kind]) not in self._compared:
            self._compared.add((detail, new[kind]))
            yield from self._fields(path, self._old[detail], self._new[new[kind]])

    def _fields(self, path: str, old: Record, new: Record) -> Iterator[str]:
        names = list(new["fields"])
        added = dict(new["fields"])
        for position, (name, (shape, *default)) in enumerate(old["fields"].items()):
            successor = name
            if old["array"] and name not in names and position < len(names) and names[position] not in old["fields"]:
                successor = names[position]  # renamed in place, which an array does not show
            if successor not in added:
                yield f"{path}.{name}: removed or renamed"
                continue
            new_shape, *new_default = added.pop(successor)
            if old["array"] and names.index(successor) != position:
                yield f"{path}.{name}: moved from position {position} to {names.index(successor)}"
            if default and default != new_default:
                yield f"{path}.{name}: its default {default[0]!r} is {'changed' if new_default else 'removed'}"
            yield from self.shapes(f"{path}.{name}", shape, new_shape)
        yield from (f"{path}.{name}: added without a default" for name, field in added.items() if len(field) == 1)


def _members(shape: Shape) -> list[Shape]:
    return list(shape["union"]) if isinstance(shape, dict) and "union" in shape else [shape]


def dumps(schema: Schema) -> str:
    """Return a schema as JSON with one format or record per line, which keeps diffs readable."""
    sections = []
    for section, items in (("formats", schema["formats"]), ("records", schema["records"])):
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in items.items())
        sections.append(f' "{section}": {{\n{lines}\n }}')
    return "{\n" + ",\n".join(sections) + "\n}\n"
