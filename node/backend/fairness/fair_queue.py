"""A hierarchical fair queue. Pure.

An item belongs to a *flow*, named by a path such as (node, token). At each level, the flow with the lowest charge
goes next. A flow that was idle starts level with the one that was served last, so it cannot save up.
"""

from collections.abc import Hashable, Sequence
from heapq import heappop, heappush, heapreplace
from itertools import count

Path = Sequence[Hashable]
"""All paths of one queue have the same length."""


class FairQueue[T]:
    """A flow, which holds either items or further flows."""

    __slots__ = ("_charged", "_clock", "_flows", "_items", "_size", "_ties", "_turns")

    def __init__(self, charged: float = 0.0) -> None:
        self._charged = charged
        self._size = 0
        self._items: list[tuple[int, int, T]] = []
        self._flows: dict[Hashable, FairQueue[T]] = {}
        self._turns: list[tuple[float, int, Hashable]] = []
        """A heap of the flows by their charge. An entry is corrected when it reaches the top."""
        self._clock = 0.0
        """The charge of the flow that was served last."""
        self._ties = count()

    def __len__(self) -> int:
        return self._size

    def size_of(self, path: Path) -> int:
        """Return how many items a flow has."""
        if not path:
            return self._size
        return self._flows[path[0]].size_of(path[1:]) if path[0] in self._flows else 0

    def push(self, path: Path, rank: int, item: T) -> None:
        """Add an item. Within its flow, the lowest rank goes first."""
        self._size += 1
        if path:
            self._flow(path[0]).push(path[1:], rank, item)
        else:
            heappush(self._items, (rank, next(self._ties), item))

    def charge(self, path: Path, cost: float) -> None:
        """Record what serving a flow has cost."""
        self._charged += cost
        if path:
            self._flow(path[0]).charge(path[1:], cost)

    def pop(self) -> T:
        """Remove and return the next item. The queue must not be empty."""
        self._size -= 1
        if self._items:
            return heappop(self._items)[2]
        while True:
            charged, _, name = self._turns[0]
            flow = self._flows[name]
            if flow._charged > charged:
                heapreplace(self._turns, (flow._charged, next(self._ties), name))
            elif flow:
                self._clock = charged
                return flow.pop()
            else:
                heappop(self._turns)
                del self._flows[name]

    def _flow(self, name: Hashable) -> FairQueue[T]:
        if name not in self._flows:
            self._flows[name] = FairQueue(self._clock)
            heappush(self._turns, (self._clock, next(self._ties), name))
        return self._flows[name]
