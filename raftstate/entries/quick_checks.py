"""Which entries are checked in less time than it takes to hand them to a thread. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from raftstate.entries.affected import Changes, Entries
from raftstate.entries.compiler import SPLITTER
from raftstate.model.wire import to_msgpack

TINY_BYTES_MAX = 512
TINY_VALUES_MAX = 40
"""Each value may become a target of a plan, or a header to validate."""
ENTRIES_MAX = 6
"""So many tiny entries are checked together."""
_SLOW_TEXT = re.compile(rb"(?i)regex|regular|matches|-----BEGIN|certificate|jwks")
"""Marks what is slow however short it is: regular expressions, and keys."""


def is_tiny(entry: Any) -> bool:
    """Whether an entry is quick to check by itself. It need not be valid."""
    try:
        encoded = to_msgpack(entry)
    except OverflowError, TypeError, ValueError, RecursionError:
        return False
    return len(encoded) <= TINY_BYTES_MAX and not _SLOW_TEXT.search(encoded) and _values([entry]) <= TINY_VALUES_MAX


def are_quick_together(changes: Changes, entries: Entries) -> bool:
    """Whether valid changes are quick to check together with their related entries."""
    if len(entries) + len(changes) > ENTRIES_MAX:
        return False
    both = [*entries.items(), *changes.items()]
    if not all(is_tiny(entry) for _, entry in both):
        return False
    splitters = {key for key, _ in both if key[0] == SPLITTER}
    return len(splitters) <= 1 and _values(entry for _, entry in both) <= 2 * TINY_VALUES_MAX


def _values(items: Iterable[Any]) -> int:
    """Count these values, and all that are nested in them."""
    values = list(items)
    for value in values:  # the list grows meanwhile
        if isinstance(value, Mapping):
            values += value.values()
        elif isinstance(value, list | tuple):
            values += value
    return len(values)
