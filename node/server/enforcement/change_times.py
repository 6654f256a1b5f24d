"""Remembers when this server applied the changes that proxies must follow, to tell for how long one lags."""

import asyncio
from bisect import bisect_left
from collections.abc import Callable
from operator import itemgetter

from raftstate.replica.watch import Watches
from raftstate.state.linked_trust import LINKED_TRUST
from raftstate.state.store import Store

_WATCHED = (("intentions",), ("config-all",), ("revocations",), ("ca-roots",), LINKED_TRUST)
TIMES_MAX = 1024


class ChangeTimes:
    """The times of recent changes, to the second. An age is a lower bound."""

    def __init__(self, store: Callable[[], Store], watches: Watches) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._state: object = None
        self._times: list[tuple[int, float]] = []
        """Each index had been applied at its loop time."""
        watches.listen(_WATCHED, self._record)

    def age_s(self, index: int) -> float:
        """Return for how long a view has had this index."""
        store = self._store()
        if store.recent is not self._state or not self._times or index > self._times[-1][0]:
            self._record()
        position = bisect_left(self._times, index, key=itemgetter(0))
        return self._loop.time() - self._times[position][1] if position < len(self._times) else 0.0

    def _record(self) -> None:
        store = self._store()
        now = self._loop.time()
        if store.recent is not self._state:  # a restore has given the old indexes another meaning
            self._state = store.recent
            self._times.clear()
        if len(self._times) > 1 and now - self._times[-2][1] < 1:
            self._times.pop()
        self._times.append((store.index, now))
        del self._times[:-TIMES_MAX]
