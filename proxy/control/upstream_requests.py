"""Asks the agent for the on-demand upstreams that a sidecar needs, and merges them into its updates."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

from msgspec.structs import replace

from proxy.control.on_demand import FALLBACK_AFTER_S, OnDemandUpstreams
from proxy.net.tasks import Tasks
from raftstate.model.sidecar import SidecarUpdate

if TYPE_CHECKING:
    from proxy.runtime.proxy import Proxy
    from proxy.workers.supervisor import WorkerGroup


class UpstreamRequests:
    """Keeps the agent's list current. ``send`` returns whether the agent has accepted a list."""

    def __init__(self, send: Callable[[list[str]], Awaitable[bool]]) -> None:
        self._send = send
        self._upstreams = OnDemandUpstreams()
        self._accepted: list[str] | None = None
        """The list that the agent has on the current stream; None if that is not known."""
        self._is_transparent = False
        self._sender: asyncio.Task[None] | None = None
        self._tasks = Tasks("on-demand upstreams")

    def attach(self, sidecar: Proxy | WorkerGroup) -> None:
        """Request the upstreams that a sidecar uses."""

        def on_use(names: Collection[str]) -> None:
            if self._upstreams.use(names, time.monotonic()):
                self._synchronize()
                self._tasks.spawn(self._fall_back(sidecar))

        sidecar.on_upstream_use(on_use)

    def reset(self) -> None:
        """Start over with a new stream, whose agent may have restarted."""
        self._accepted = None

    def complete(self, update: SidecarUpdate) -> SidecarUpdate:
        """Return an update with exactly the needed upstreams. A request that has failed is repeated."""
        now = time.monotonic()
        if update.transparent is not None:
            self._is_transparent = bool(update.transparent.outbound_port)
        self._upstreams.expire(now)
        if update.upstreams is not None:
            update = replace(update, upstreams=self._upstreams.merge(update.upstreams, now))
        self._synchronize()
        return update

    def _synchronize(self) -> None:
        is_idle = self._sender is None or self._sender.done()
        if self._is_transparent and is_idle and self._upstreams.names != self._accepted:
            self._sender = self._tasks.spawn(self._send_until_current())

    async def _send_until_current(self) -> None:
        while (names := self._upstreams.names) != self._accepted and await self._send(names):
            self._accepted = names

    async def _fall_back(self, sidecar: Proxy | WorkerGroup) -> None:
        await asyncio.sleep(FALLBACK_AFTER_S)
        if (upstreams := self._upstreams.fall_back()) is not None:
            await sidecar.apply(SidecarUpdate(version=sidecar.config.version, upstreams=upstreams))

    async def close(self) -> None:
        """Cancel the requests in flight."""
        await self._tasks.close()
