"""Asks this node's proxies which calls they have open, for ``lictor drain``."""

import asyncio
from collections.abc import Sequence

from node.agent.proxy_config.feed import SidecarFeed
from raftstate.model.proxy.draining import OpenCalls, merged_open_calls

TIMEOUT_S = 3.0


class CallCounter:
    """The counts that are being awaited."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Queue[tuple[str, OpenCalls]], str] = {}
        """The sidecar that each count is for. A queue receives process IDs with their responses."""

    async def count(self, sidecar_id: str, feeds: Sequence[SidecarFeed]) -> OpenCalls | None:
        """Return the sum for a sidecar's processes, which are several after a reload; None unless all respond."""
        if not feeds:
            return None
        responses = asyncio.Queue[tuple[str, OpenCalls]]()
        self._waiting[responses] = sidecar_id
        by_process: dict[str, OpenCalls] = {}
        for feed in feeds:
            feed.request_count()
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while len(by_process) < len(feeds):
                    pid, calls = await responses.get()
                    by_process[pid] = calls
        except TimeoutError:
            return None
        finally:
            del self._waiting[responses]
        return merged_open_calls(by_process.values())

    def record(self, sidecar_id: str, pid: str, calls: OpenCalls) -> None:
        """Record the response of one process."""
        for responses, awaited_id in self._waiting.items():
            if awaited_id == sidecar_id:
                responses.put_nowait((pid, calls))
