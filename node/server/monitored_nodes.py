"""The nodes that the leader monitors, read from the catalog no more often than needed."""

from __future__ import annotations

import time

from raftstate.model.catalog import CRITICAL, SERF_HEALTH
from raftstate.state.store import Store

PAUSE_FACTOR, PAUSE_S_MAX = 200, 1.0
"""The pause between reads: a multiple of the last read's duration (so reads use 0.5% of a core), and its maximum."""


class MonitoredNodes:
    """The nodes monitored by heartbeats, grouped by check status.

    Reading thousands of nodes takes milliseconds, so the pause between reads grows with the duration of the last
    read.
    """

    def __init__(self) -> None:
        self.alive: set[str] = set()
        self.critical: set[str] = set()
        self._catalog_version: tuple[Store, int, int] | None = None
        self._next_read_at = 0.0

    def invalidate(self) -> None:
        """Force the next `refresh` to read the catalog."""
        self._catalog_version, self._next_read_at = None, 0.0

    def refresh(self, store: Store, now: float) -> bool:
        """Read the catalog if it has changed and the last read is old enough; return whether it was read."""
        catalog_version = (store, store.changed_at(("nodes",)), store.changed_at(("checks",)))
        if now < self._next_read_at or (
            self._catalog_version is not None
            and self._catalog_version[0] is store
            and self._catalog_version == catalog_version
        ):
            return False
        started_at = time.perf_counter()
        self._catalog_version = catalog_version
        checks = store.checks.rows
        self.alive, self.critical = set(), set()
        for node in store.nodes.rows:
            if (check := checks.get((node, SERF_HEALTH))) is not None:
                (self.critical if check.status == CRITICAL else self.alive).add(node)
        self._next_read_at = now + min(PAUSE_S_MAX, PAUSE_FACTOR * (time.perf_counter() - started_at))
        return True
