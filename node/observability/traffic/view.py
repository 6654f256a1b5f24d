"""A node's view of mesh traffic: fetched once for all readers, with an index for blocking queries."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from typing import Any

from node.backend.interface import Backend
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetTraffic
from raftstate.model.rows.intention import AUDIT

POLL_INTERVAL_S = 1.0
WATCHED_S = 12.0
"""Sidecars keep reporting every two seconds for at least this long after a read."""
FRESH_S = 3.0
"""How long it takes for all sidecars to report after a long period without readers."""
FAILURE_DELAY_S = 1.5
"""How long it takes for new failures to be reported while there are readers."""


def service_modes(sidecars: Sequence[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return the fields of the traffic that say how whole services work. They name no instance and no node."""
    return {
        "AuditedServices": sorted({row["Service"] for row in sidecars if row.get("Intentions") == AUDIT}),
        "UnreportedServices": sorted({row["Service"] for row in sidecars if not row.get("ReportsCalls", True)}),
    }


class MeshView:
    """The last known traffic. Nothing is fetched while there are no readers."""

    filtered = False
    """Whether ACLs filtered anything out."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._value: dict[str, Any] = {}
        self._index = 0
        self._fetched_at = float("-inf")
        self._fetching = asyncio.Lock()

    async def read(self, min_index: int = 0, wait_s: float = 0.0) -> tuple[int, dict[str, Any]]:
        """Return the index and the traffic, once the index exceeds ``min_index`` or the wait times out.

        The index is the time of the last change, so it stays valid if the reader switches nodes. Raises NodeError.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while True:
            async with self._fetching:
                if loop.time() >= self._fetched_at + POLL_INTERVAL_S:
                    await self._refresh()
                    self._fetched_at = loop.time()
            remaining_s = deadline - loop.time()
            if self._index > min_index or remaining_s <= 0:
                return self._index, self._value
            await asyncio.sleep(min(remaining_s, POLL_INTERVAL_S))

    @property
    def is_fresh(self) -> bool:
        """Whether sidecars are reporting every two seconds because of a recent read."""
        return asyncio.get_running_loop().time() < self._fetched_at + WATCHED_S

    async def refresh(self) -> None:
        """Make all sidecars report, and wait until their traffic up to now has arrived. Raises NodeError."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (FAILURE_DELAY_S if self.is_fresh else FRESH_S)
        index, _ = await self.read()
        while (remaining_s := deadline - loop.time()) > 0:
            index, _ = await self.read(index, remaining_s)

    async def _refresh(self) -> None:
        value = await call_operator(self._backend, GetTraffic(by_service=True, late=True))
        if value != self._value or not self._index:
            self._value = value
            self._index = max(self._index + 1, int(time.time() * 1000))
