"""Probes that a server sends to its agents in the response to their traffic report, and their results.

The agent runs them (`node.agent.connectivity_probes`). It resolves the destinations itself, so that it cannot be
pointed at arbitrary addresses.
"""

import asyncio
import uuid
from collections.abc import Callable

import msgspec

from node.backend.protocol.reports import AgentProbeReply, AgentProbeRequest, ReportProbe, read

PROBE_TIMEOUT_S = 10.0
"""How long to wait for an agent; its probes time out sooner."""
IN_FLIGHT_MAX = 100


class Probes:
    """The probes of one server's agents. ``notify`` is called with the node that has a probe pending."""

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self._pending: dict[str, list[AgentProbeRequest]] = {}
        """By node."""
        self._in_flight: dict[str, asyncio.Future[AgentProbeReply]] = {}

    def pop_pending(self, node: str) -> tuple[AgentProbeRequest, ...]:
        """Return and clear an agent's pending probes."""
        return tuple(self._pending.pop(node, ()))

    def has_pending(self, node: str) -> bool:
        """Whether an agent has a probe pending."""
        return node in self._pending

    async def run(self, request: AgentProbeRequest) -> AgentProbeReply:
        """Run a probe on one of this server's agents. The reply is empty if the agent does not respond in time, or if
        too many probes are in flight."""
        if len(self._in_flight) >= IN_FLIGHT_MAX:
            return AgentProbeReply()
        request = msgspec.structs.replace(request, id=uuid.uuid4().hex)
        response: asyncio.Future[AgentProbeReply] = asyncio.get_running_loop().create_future()
        self._in_flight[request.id] = response
        self._pending.setdefault(request.node, []).append(request)
        self._notify(request.node)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                return await response
        except TimeoutError:
            return AgentProbeReply()
        finally:
            del self._in_flight[request.id]
            remaining = [item for item in self._pending.pop(request.node, ()) if item is not request]
            if remaining:
                self._pending[request.node] = remaining

    async def record_result(self, rpc: ReportProbe) -> None:
        """Record an agent's probe result."""
        reply = read(rpc.reply, AgentProbeReply)
        response = self._in_flight.get(reply.id)
        if response is not None and not response.done():
            response.set_result(reply)
