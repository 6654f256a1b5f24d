"""The names in a segment, by which a search skips it without reading its records. Pure.

The index is only a shortcut. Each change that a search finds is still checked, so a mistake here reveals nothing.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec


class Pattern(NamedTuple):
    """A part of the name of a change, of one of its services or of its node."""

    text: str
    is_start: bool = False
    is_end: bool = False

    @property
    def in_lines(self) -> str:
        """What to look for in a text with one name on each line."""
        return "\n" * self.is_start + self.text + "\n" * self.is_end

    def needle(self, kind: str) -> bytes:
        """Return bytes that are in each matching change of a kind, when it is encoded."""
        if self.is_start and self.is_end:
            return msgspec.msgpack.encode(self.text)
        return self.text.encode() or msgspec.msgpack.encode(kind)


def whole(name: str) -> Pattern:
    """Return the pattern for one name."""
    return Pattern(name, is_start=True, is_end=True)


ANY = (Pattern(""),)
Condition = Callable[[str, bool], Sequence[Pattern]]
"""Takes a kind, and whether the changes are about an instance of a service. Each wanted one matches a pattern."""


class _Change(msgspec.Struct, array_like=True, gc=False):
    """The start of a `RowChange`. Decoding the rows would take most of the time."""

    kind: str
    name: str
    action: msgspec.Raw
    before: msgspec.Raw
    after: msgspec.Raw
    withheld: msgspec.Raw
    services: tuple[str, ...]
    node: str
    instance: str


class _Record(msgspec.Struct, array_like=True, gc=False):
    """The start of a `WriteRecord`."""

    index: int
    time: msgspec.Raw
    actor: msgspec.Raw
    changes: list[_Change]
    operation: str = ""
    number: int = 0
    canary: str = ""
    part: int = 0
    has_next_part: bool = False
    newer_changes: tuple[_Change, ...] = ()
    changes_since_0_10: tuple[_Change, ...] = ()


_records = msgspec.msgpack.Decoder(_Record)
_indexes = msgspec.msgpack.Decoder(list[tuple[str, bool, str]])


def index_of(encoded_records: Iterable[bytes]) -> bytes:
    """Return the index of a segment's records."""
    groups: defaultdict[tuple[str, bool], list[str]] = defaultdict(list)
    for record in map(_records.decode, encoded_records):
        for change in (*record.changes, *record.newer_changes, *record.changes_since_0_10):
            is_instance = bool(change.instance and change.services and change.services[0])
            groups[change.kind, is_instance].extend((change.name, change.node, *change.services))
    rows = [(*group, "\n".join(("", *dict.fromkeys(names), ""))) for group, names in groups.items()]
    return msgspec.msgpack.encode(rows)


def needles_in(index: bytes, conditions: Sequence[Condition]) -> list[bytes]:
    """Return bytes, one of which is in each change of a segment that meets all the conditions."""
    needles = set()
    for kind, is_instance, names in _indexes.decode(index):
        first, *others = (condition(kind, is_instance) for condition in conditions)
        found = [pattern for pattern in first if pattern.in_lines in names]
        if found and all(any(pattern.in_lines in names for pattern in patterns) for patterns in others):
            needles.update([pattern.needle(kind) for pattern in found])
    return list(needles)
