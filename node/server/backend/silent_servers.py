"""Remembers which servers have stopped responding, so that a request to all servers waits for them only once.

Each call is accompanied by a probe, which outlives the call's timeout. So a server that is merely slow or distant is
never taken for silent, and one that resumes is asked again after one round trip.
"""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from node.errors import NodeError
from node.tasks import Tasks

SILENT_AFTER_S = 2.0
FORGET_AFTER_S = 300.0
"""Probing ends this long after the last call. The server may have been removed."""
QUICK_S = 0.5
QUICK_FAILURES_MAX = 2
"""A server whose port is closed delays nobody. One quick failure may be the end of someone else's slow dial."""

Server = tuple[str, str]
"""A name and an address."""


class _Probe(msgspec.Struct):
    started_at: float
    wanted_at: float


class SilentServers:
    """``probe`` returns once a server has responded, or raises NodeError."""

    def __init__(self, probe: Callable[[str, str], Awaitable[object]]) -> None:
        self._probe = probe
        self._unanswered: dict[Server, _Probe] = {}
        self._tasks = Tasks("probes of servers")

    def is_silent(self, server: Server, timeout_s: float) -> bool:
        """Whether a server has been silent for longer than a call would wait. Ask this before each call."""
        now = asyncio.get_running_loop().time()
        probe = self._unanswered.get(server)
        if probe is None:
            probe = _Probe(now, now)
            self._unanswered[server] = probe
            self._tasks.spawn(self._await_response(server, probe))
        probe.wanted_at = now
        return now - probe.started_at >= max(timeout_s, SILENT_AFTER_S) - 0.01  # timers may fire a little early

    async def _await_response(self, server: Server, probe: _Probe) -> None:
        clock = asyncio.get_running_loop().time
        quick_failures = 0
        try:
            while quick_failures < QUICK_FAILURES_MAX and clock() < probe.wanted_at + FORGET_AFTER_S:
                sent_at = clock()
                try:
                    await self._probe(*server)
                except NodeError:
                    quick_failures = quick_failures + 1 if clock() - sent_at < QUICK_S else 0
                else:
                    return
        finally:
            del self._unanswered[server]

    async def close(self) -> None:
        """Stop probing."""
        await self._tasks.close()
