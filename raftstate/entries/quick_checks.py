"""Which entries are checked in less time than it takes to hand them to a thread. Pure."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from raftstate.entries.affected import Changes, Entries
from raftstate.entries.compiler import SPLITTER
from raftstate.model.wire import to_msgpack

TINY_BYTES_MAX = 512
TINY_VALUES_MAX = 40
"""Each value may become a target of a plan, or a header to validate."""
FILTER_CHARS_PER_VALUE = 4
"""Parsing so much of a filter may take as long as checking a value."""
ENTRIES_MAX = 6
"""So many tiny entries are checked together."""
_SLOW_TEXT = re.compile(rb"(?i)regex|regular|matches|-----BEGIN|certificate|jwks")
"""Marks what is slow however short it is: regular expressions, and keys."""


class Tiny(NamedTuple):
    """What tiny entries consist of."""

    fields: set[tuple[str, Any]]
    """Their keys at all levels, each with its entry's kind."""
    values: int


def tiny(kind: Any, entry: Any) -> Tiny | None:
    """Return None unless an entry is quick to check in isolation. It need not be valid."""
    try:
        encoded = to_msgpack(entry)
    except OverflowError, TypeError, ValueError, RecursionError:
        return None
    if len(encoded) > TINY_BYTES_MAX or _SLOW_TEXT.search(encoded):
        return None
    keys, values = _contents(entry)
    return Tiny({(str(kind), key) for key in keys}, values) if values <= TINY_VALUES_MAX else None


def tiny_together(changes: Changes, entries: Entries) -> Tiny | None:
    """Return None unless valid changes are quick to check together with their related entries."""
    if len(entries) + len(changes) > ENTRIES_MAX:
        return None
    if sum(kind == SPLITTER for kind, _ in {*entries, *changes}) > 1:  # nested ones multiply
        return None
    fields = set()
    values = 0
    for (kind, _), entry in (*entries.items(), *changes.items()):
        if (part := tiny(kind, entry)) is None:
            return None
        fields |= part.fields
        values += part.values
    return Tiny(fields, values) if values <= 2 * TINY_VALUES_MAX else None


def _contents(entry: Any) -> tuple[list[Any], int]:
    """Return an entry's keys at all levels, and the number of its values."""
    keys: list[Any] = []
    values = 0
    pending = [entry]
    while pending:
        value = pending.pop()
        values += 1
        if isinstance(value, list | tuple):
            pending += value
        elif isinstance(value, Mapping):
            keys += value
            pending += value.values()
            filters = (item for key, item in value.items() if str(key).lower() == "filter")
            values += sum(len(str(item)) for item in filters) // FILTER_CHARS_PER_VALUE
    return keys, values
