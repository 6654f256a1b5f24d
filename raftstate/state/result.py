"""Query results."""

from __future__ import annotations

from typing import Any

import msgspec

from raftstate.state.changes import WatchKey


class ReadResult(msgspec.Struct, frozen=True):
    """A query's value as of ``index``; it cannot change unless one of the ``watch`` keys is touched."""

    index: int
    """At least 1, and never decreases for the same query."""
    value: Any
    watch: tuple[WatchKey, ...]
