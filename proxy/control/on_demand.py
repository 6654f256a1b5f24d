"""Tracks which on-demand upstreams a sidecar in transparent mode needs, and asks the agent for them.

The sidecar decides when one is dropped. If an update lacks one that is still needed, the agent has restarted or has
no data for it yet, so the last configuration stays in use. A pod's agent also preloads upstreams, which stay in
reserve until they are needed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable

from msgspec.structs import replace

from proxy.net.tasks import Tasks
from raftstate.model.proxy.sidecar import SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.transparent import ON_DEMAND_MAX
lazy from proxy.runtime.proxy import Proxy
lazy from proxy.workers.supervisor import WorkerGroup

IDLE_S = 900.0
"""An upstream without connections is dropped after this long."""
EVICTABLE_S = 60.0
"""At the limit, an upstream that has been idle for this long makes room. Open connections are reported every 30 s."""
FALLBACK_AFTER_S = 1.0
"""How long the agent has to send an upstream that was dropped earlier, before its old configuration is used."""


class OnDemandUpstreams:
    """The needed upstreams. Times are in seconds, from any monotonic clock."""

    def __init__(self) -> None:
        self._used_at: dict[str, float] = {}
        """The least recently used is first."""
        self._declared: tuple[SidecarUpstream, ...] | None = None
        self._known: dict[str, SidecarUpstream] = {}
        self._dropped: dict[str, SidecarUpstream] = {}
        """Fallbacks for when neither the agent nor the servers can be reached."""
        self.is_preloaded = False
        """See `TransparentConfig.preloads`."""
        self._reserve: dict[str, SidecarUpstream] = {}
        """With preloading: the upstreams of the latest update, which can be used without asking the agent."""

    @property
    def names(self) -> list[str]:
        """The names that the agent must watch."""
        return sorted(self._used_at)

    def use(self, names: Iterable[str], now: float) -> bool:
        """Record that upstreams are needed. Return whether any was added."""
        added = False
        for name in names:
            if self._used_at.pop(name, None) is None:
                if len(self._used_at) >= ON_DEMAND_MAX and not self._drop_oldest(now - EVICTABLE_S):
                    continue
                added = True
            self._used_at[name] = now
        return added

    def expire(self, now: float) -> None:
        """Drop the idle upstreams."""
        while self._drop_oldest(now - IDLE_S):
            pass

    def _drop_oldest(self, used_before: float) -> bool:
        name = next(iter(self._used_at), None)
        if name is None or self._used_at[name] > used_before:
            return False
        del self._used_at[name]
        if (upstream := self._known.pop(name, None)) is not None:
            self._keep_as_fallback(upstream)
        return True

    def _keep_as_fallback(self, upstream: SidecarUpstream) -> None:
        self._dropped[upstream.name] = upstream
        if len(self._dropped) > ON_DEMAND_MAX:
            del self._dropped[next(iter(self._dropped))]

    def merge(self, upstreams: tuple[SidecarUpstream, ...], now: float) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams to apply, given those that the agent has sent."""
        received = {upstream.name: upstream for upstream in upstreams if upstream.on_demand}
        if self.is_preloaded:
            for name in self._reserve.keys() - received.keys() - self._known.keys():
                self._keep_as_fallback(self._reserve[name])  # the agent may have restarted without servers
            self._reserve = received
        elif self._declared is None:
            self.use(received, now)  # the previous process used them
        self._declared = tuple(upstream for upstream in upstreams if not upstream.on_demand)
        for name in received.keys() & self._used_at.keys():
            self._known[name] = received[name]
            self._dropped.pop(name, None)
        return (*self._declared, *self._known.values()) if received or self._known else upstreams

    def take_reserve(self) -> tuple[SidecarUpstream, ...] | None:
        """Add the preloaded upstreams that are needed. Return all upstreams, or None if nothing changes."""
        names = (self._reserve.keys() & self._used_at.keys()) - self._known.keys()
        for name in names:
            self._known[name] = self._reserve[name]
            self._dropped.pop(name, None)
        return (*(self._declared or ()), *self._known.values()) if names else None

    def fall_back(self) -> tuple[SidecarUpstream, ...] | None:
        """Restore the dropped upstreams that are needed again. Return all upstreams, or None if nothing changes."""
        names = self._dropped.keys() & self._used_at.keys()
        self._known.update({name: self._dropped.pop(name) for name in names})
        return (*(self._declared or ()), *self._known.values()) if names else None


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
            self._upstreams.is_preloaded = update.transparent.preloads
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
        await _apply(sidecar, self._upstreams.take_reserve())
        await asyncio.sleep(FALLBACK_AFTER_S)
        await _apply(sidecar, self._upstreams.fall_back())

    async def close(self) -> None:
        """Cancel the requests in flight."""
        await self._tasks.close()


async def _apply(sidecar: Proxy | WorkerGroup, upstreams: tuple[SidecarUpstream, ...] | None) -> None:
    if upstreams is not None:
        await sidecar.apply(SidecarUpdate(version=sidecar.config.version, upstreams=upstreams))
