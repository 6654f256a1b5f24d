"""The leaves of each kind of configuration entry, from its schema."""

from collections.abc import Iterator

from msgspec import inspect

from raftstate.entries import KINDS
from raftstate.entries.schema import Duration, type_info_of

Path = tuple[str, ...]
ITEM = "[]"
KEY = "KEY"
DURATION = type_info_of(Duration)
_NO_EFFECT = ("Namespace", "Partition", "Status", "Hash")


def leaves_of(kind: str) -> dict[Path, inspect.Type]:
    """Return the leaves with their types. In a path, `ITEM` stands for a list's item, and `KEY` for a map's key."""
    return dict(_leaves((), type_info_of(KINDS[kind].schema)))


def dotted(path: Path) -> str:
    """Return a path as the table of fields has it."""
    return ".".join(part for part in path if part != ITEM)


def _leaves(path: Path, info: inspect.Type) -> Iterator[tuple[Path, inspect.Type]]:
    match info:
        case inspect.UnionType() if info != DURATION:
            for member in info.types:
                if not isinstance(member, inspect.NoneType):
                    yield from _leaves(path, member)
        case inspect.StructType():
            for field in info.fields:
                if field.encode_name not in _NO_EFFECT:
                    yield from _leaves((*path, field.encode_name), field.type)
        case inspect.VarTupleType(item_type=inspect.StructType()):
            yield from _leaves((*path, ITEM), info.item_type)
        case inspect.DictType(value_type=value) if not isinstance(value, inspect.AnyType):
            yield from _leaves((*path, KEY), value)
        case _:
            yield path, info
