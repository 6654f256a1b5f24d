"""Lets a caller pause within a long computation, which itself stays pure."""

from collections.abc import Iterator


class Stage[T]:
    """A list that is computed once: item by item, or at once when it is needed. None ends a step without an item."""

    def __init__(self, pending: Iterator[T | None]) -> None:
        self._pending = pending
        self._items: list[T] = []

    def steps(self) -> Iterator[None]:
        """Compute one item for each step."""
        for item in self._pending:
            if item is not None:
                self._items.append(item)
            yield

    def result(self) -> list[T]:
        """Return all items."""
        self._items.extend(item for item in self._pending if item is not None)
        return self._items
