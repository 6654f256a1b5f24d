"""Feature levels: what servers of an older release cannot apply, and from when on a cluster may store it.

In a cluster that is upgraded server by server, an older server refuses or drops what a newer one applies, and their
states would differ for good. So the cluster has a level, which is part of its state. The leader raises it to `LEVEL`
once every server says that it knows that level. Until then, what needs it is refused where it is handed in, and the
refusal names the servers that are older. Afterwards no older server can join.

Whoever adds something that the last release cannot apply says so in one place, where it is defined:

    class SetPeer(Command, frozen=True):                # a command, or a struct within one
        since_level: ClassVar[int] = 1

    class Node(Wire, frozen=True):                      # a field of a command, of a row or of an entry's form
        field_levels: ClassVar[Mapping[str, int]] = {"peer": 1}
        peer: str = ""

    API_GATEWAY = Kind("api-gateway", …, level=1)       # a kind of configuration entry, in `raftstate.chain.kinds`

Nothing else is needed: no check in a handler, and none in the state machine. A new table needs no level, as only new
commands write to it. A field that the last release stores, and merely does not act on, needs none either.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect
from msgspec.structs import FieldInfo, fields

LEVEL = 2
"""The level that this version knows. All that is added between two releases shares one: raise it with the first such
thing after a release."""
RAFT_PROTOCOLS = tuple(f"lictor-raft/{level + 1}" for level in range(LEVEL, -1, -1))
"""What servers offer each other as the application protocol of their links, the one they prefer first. It says which
level both of them know, and changes nothing else."""


def level_spoken(protocol: str) -> int:
    """Return the level that both servers of a link know."""
    return int(protocol.rpartition("/")[2]) - 1


class Needed(msgspec.Struct, frozen=True, order=True):
    """A level that is needed, and what needs it, as users name it."""

    level: int
    by: str


NOTHING = Needed(0, "")


def newest_part(value: Any) -> Needed:
    """Return the highest level that a value or a part of it needs."""
    return max(_parts(value), default=NOTHING)


def _parts(value: Any) -> Iterator[Needed]:
    if isinstance(value, msgspec.Struct):
        if level := getattr(type(value), "since_level", 0):
            yield Needed(level, type(value).__name__)
        for field, level in _fields(type(value)):
            each = getattr(value, field.name)
            if level and each != _default(field):
                yield Needed(level, field.encode_name)
            yield from _parts(each)
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _parts(each)
    elif isinstance(value, dict):
        yield from _parts(tuple(value.values()))


@cache
def _fields(kind: type[msgspec.Struct]) -> list[tuple[FieldInfo, int]]:
    """Return those fields of a struct that need a level, or may have parts that do, each with its own level."""
    levels: dict[str, int] = {}
    for base in reversed(kind.__mro__):
        levels |= vars(base).get("field_levels", {})
    found = fields(kind)
    if unknown := levels.keys() - {field.name for field in found}:
        raise TypeError(f"{kind.__name__}.field_levels names {', '.join(sorted(unknown))}, which it does not have")
    return [
        (field, levels.get(field.name, 0))
        for field in found
        if field.name in levels or any(map(_levelled, _structs(inspect.type_info(field.type))))
    ]


def _levelled(kind: type[msgspec.Struct]) -> bool:
    return bool(getattr(kind, "since_level", 0) or _fields(kind))


def _structs(form: inspect.Type) -> Iterator[type[msgspec.Struct]]:
    """Yield the structs that a field of this type may hold."""
    match form:
        case inspect.StructType():
            yield form.cls
        case inspect.UnionType():
            for each in form.types:
                yield from _structs(each)
        case inspect.VarTupleType() | inspect.ListType():
            yield from _structs(form.item_type)
        case inspect.DictType():
            yield from _structs(form.value_type)


def _default(field: FieldInfo) -> Any:
    return field.default_factory() if field.default_factory is not msgspec.NODEFAULT else field.default
