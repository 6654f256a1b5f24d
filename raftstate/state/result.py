"""Query results."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

import msgspec

from raftstate.state.changes import WatchKey

SMALL_ROWS_MAX = 128
"""A longer list is a *large* result, which is processed in slices."""


class Scan:
    """A long list whose rows are produced later, from data that no command changes. It can be read repeatedly."""

    __slots__ = ("batches", "inputs")

    def __init__(self, batches: Callable[[], Iterable[Sequence[Any]]], inputs: Sequence[Any] | None = None) -> None:
        """``batches`` yields the rows in batches, each of which takes about a millisecond at most."""
        self.batches = batches
        self.inputs = inputs
        """All the data that it reads, if that is quick to compare. A query's scans of equal data have equal rows.

        The result keeps them in memory, so they must not be much larger than it.
        """

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self.batches())


def scan_of(
    items: Sequence[Any], build: Callable[[Any], Sequence[Any]], inputs: Sequence[Any] | None = None
) -> Iterable[Any]:
    """Return the rows that ``build`` makes of immutable items: now if there are few, and otherwise as a `Scan`."""
    if len(items) <= SMALL_ROWS_MAX:
        return build(items)
    starts = range(0, len(items), SMALL_ROWS_MAX)
    return Scan(lambda: (build(items[start : start + SMALL_ROWS_MAX]) for start in starts), inputs)


class ReadResult(msgspec.Struct, frozen=True):
    """A query's value as of ``index``; it cannot change unless one of the ``watch`` keys is touched."""

    index: int
    """At least 1, and never decreases for the same query."""
    value: Any
    watch: tuple[WatchKey, ...]

    @property
    def is_large(self) -> bool:
        """Whether the value is a `Scan` or a long list."""
        return type(self.value) is Scan or (type(self.value) is list and len(self.value) > SMALL_ROWS_MAX)

    def completed(self) -> ReadResult:
        """Return the result with the rows of its `Scan`, read in one step."""
        return ReadResult(self.index, list(self.value), self.watch) if type(self.value) is Scan else self
