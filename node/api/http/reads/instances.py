"""Reads all instances in the catalog with their health, in batches.

A single read would block the server's event loop long enough to delay Raft heartbeats.
"""

from collections.abc import AsyncIterator, Iterable
from itertools import islice

from node.api.http.requests.context import Context
from node.backend.fairness.scheduler import batches, pause
from raftstate.model.rows.catalog import InstanceHealth

SERVICES_PER_READ = 100


class CatalogInstances:
    """The instances of these services, in order. Each batch is a separate read."""

    def __init__(self, ctx: Context, names: Iterable[str]) -> None:
        self._ctx = ctx
        self._names = iter(dict.fromkeys(names))
        self.filtered = False
        """Whether ACLs filtered any instance out."""

    async def __aiter__(self) -> AsyncIterator[InstanceHealth]:
        while part := list(islice(self._names, SERVICES_PER_READ)):
            result = await self._ctx.backend.query("health.services", {"services": part}, mode="stale")
            self.filtered = self.filtered or result.filtered
            async for batch in batches(result.decode(list[InstanceHealth])):
                for row in batch:
                    yield row
            await pause()
