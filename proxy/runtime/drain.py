"""Graceful shutdown: the order in which a proxy stops accepting calls."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from proxy.listeners.mesh import MeshListener
from proxy.roles.context import ProxyContext
from proxy.runtime.roles import Roles

log = logging.getLogger("lictor.proxy")

POLL_S = 0.02
GOAWAY_TIMEOUT_S = 2.0
"""How long callers may take to acknowledge a GOAWAY."""
GRACE_PERIOD_S = 1.0
"""Upstream listeners close this long before the drain times out, so that the app's last calls can finish."""
HANDOVER_IDLE_S = 15.0
"""How long the app's idle HTTP connections stay open after another process has taken over."""


class Drain:
    """Drains inbound calls first, because the app may need its upstreams to finish them."""

    def __init__(self, context: ProxyContext, roles: Roles) -> None:
        self.started = False
        self.app_runs = False
        """Whether the app may still call its upstreams."""
        self._context, self._roles = context, roles

    async def run(self, mesh: MeshListener | None, timeout_s: float, *, replaced: bool) -> None:
        """Return when all calls have ended, or after ``timeout_s``. A second run can shorten the first.

        ``replaced``: a new process already serves the same sockets.
        """
        clock = asyncio.get_running_loop().time
        last_calls_at = clock() + timeout_s - min(GRACE_PERIOD_S, timeout_s / 5)
        roles = self._roles
        try:
            async with asyncio.timeout(timeout_s):
                if not self.started:
                    self.started = True
                    log.info("draining: calls in flight have %g s to finish", timeout_s)
                    if replaced:
                        self._hand_over()
                    await self._drain_inbound(mesh, replaced=replaced)
                await _wait_until(
                    lambda: not (self.app_runs or roles.inbound_call_count()) or clock() >= last_calls_at
                )
                if replaced:  # a client may already have sent its request, and cannot know that it is safe to retry
                    await _wait_until(lambda: not roles.ingress.has_handshakes)
                else:
                    self._context.ports.close()
                    roles.transparent.stop_listening()
                    self._context.upstreams.drain()
                # Also wait for peers to close their sessions, so that a late call is rejected instead of lost.
                await _wait_until(lambda: not roles.live_calls() and not (mesh is not None and mesh.sessions))
                await _wait_until(lambda: not self._context.poller.closings.is_delivering())
        except TimeoutError:
            if calls := roles.live_calls():
                log.warning("%d calls were still in flight at the drain timeout", calls)

    def _hand_over(self) -> None:
        """Leave new connections to the next process. Idle connections are closed after :data:`HANDOVER_IDLE_S`."""
        self._context.ports.close()
        self._roles.transparent.stop_listening()
        self._context.upstreams.retire()
        self._context.tasks.spawn(self._close_idle())

    async def _close_idle(self) -> None:
        await asyncio.sleep(HANDOVER_IDLE_S)
        self._context.upstreams.drain()

    async def _drain_inbound(self, mesh: MeshListener | None, *, replaced: bool) -> None:
        if mesh is not None:
            mesh.drain("sidecar is draining", replaced=replaced)
            # Idle HTTP connections close only after the acknowledgement, when no request can be in transit to them.
            with suppress(TimeoutError):
                async with asyncio.timeout(GOAWAY_TIMEOUT_S):
                    await _wait_until(lambda: mesh.drain_acknowledged)
        self._roles.drain()


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - polled, so that calls do not pay for signalling their end
        await asyncio.sleep(POLL_S)
