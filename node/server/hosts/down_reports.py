"""Keeps in memory why nodes are down, as they have reported it, until they are back."""

import asyncio
from collections.abc import Callable

import msgspec

from node.backend.protocol.down_rpcs import DownReport, GetDownReports, ReportDown
from node.host.process_state.records import ERROR_CHARS_MAX
from proxy.net.jobs import rounds

REPORTS_MAX = 1000
"""Beyond this, the oldest report is dropped."""
KEPT_S = 24 * 3600.0
ALIVE_TTLS = 3
"""A node that counts as alive for this many ``node_ttl`` periods is back. Its exit shows only after the first."""


class _Entry(msgspec.Struct):
    report: DownReport
    received_at: float
    down_at: float
    """When the node was last known to be down."""


class DownReports:
    """The reports that one server has received, by the name in the node's certificate."""

    def __init__(
        self, is_alive: Callable[[str], bool], names: Callable[[], dict[str, str]], node_ttl_s: float
    ) -> None:
        """``is_alive``: whether a node is known to run. ``names`` returns the servers' node names by Raft ID."""
        self._is_alive = is_alive
        self._names = names
        self._node_ttl_s = node_ttl_s
        self._entries: dict[str, _Entry] = {}
        self._has_entries = asyncio.Event()

    async def record(self, request: ReportDown) -> None:
        """Handle `ReportDown`."""
        texts = (text[:ERROR_CHARS_MAX] for text in (request.error, request.damage, request.waits_until))
        error, damage, waits_until = texts
        now = asyncio.get_running_loop().time()
        self._entries.pop(request.node, None)
        self._entries[request.node] = _Entry(DownReport(request.node, error, damage, waits_until), now, now)
        if len(self._entries) > REPORTS_MAX:
            del self._entries[next(iter(self._entries))]
        self._has_entries.set()

    async def reports(self, request: GetDownReports) -> list[DownReport]:
        """Handle `GetDownReports`."""
        now = asyncio.get_running_loop().time()
        names = self._names() if self._entries else {}
        return [
            msgspec.structs.replace(entry.report, node=names.get(name, name), age_seconds=now - entry.received_at)
            for name, entry in self._entries.items()
        ]

    async def run(self) -> None:
        """Forget the reports of nodes that are back, so that they do not explain a later outage. Runs forever."""
        for _ in rounds():
            await self._has_entries.wait()
            await asyncio.sleep(self._node_ttl_s / 2)
            self.expire(asyncio.get_running_loop().time())

    def expire(self, now: float) -> None:
        """Look at each report's node once. ``now``: the event loop's time."""
        names = self._names()
        for name, entry in list(self._entries.items()):
            if not self._is_alive(names.get(name, name)):
                entry.down_at = now
            if now - entry.down_at > ALIVE_TTLS * self._node_ttl_s or now - entry.received_at > KEPT_S:
                del self._entries[name]
        if not self._entries:
            self._has_entries.clear()
