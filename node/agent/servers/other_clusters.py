"""What a client agent does with servers that accept its certificate, but belong to another cluster.

It asks them for their lineage (`node.backend.protocol.lineage`). It stays connected to the ones that it refuses: they
report that, and it learns of a restore there at once. Otherwise all agents would keep them busy with handshakes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from node.agent.servers.known_servers import KnownServers
from node.backend.protocol.lineage import MOVE_REMEDY, REFUSAL_REMEDY, Lineage, RefusalReason, refusal_reason
from node.backend.protocol.wire import HeartbeatReply
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.lineage_probe import probe_lineage, reported_lineage
from node.errors import NodeError

log = logging.getLogger("lictor.rpc")


class Refusal(NamedTuple):
    """A server whose cluster the agent does not follow."""

    server: str
    lineage: Lineage
    reason: RefusalReason


class OtherClusters:
    """One agent's connections to them. ``dial`` connects to an address without naming a cluster."""

    def __init__(self, known: KnownServers, dial: Callable[[str], Awaitable[ClientConnection]]) -> None:
        self._known = known
        self._dial = dial
        self._connections: dict[str, ClientConnection] = {}
        self.refusals: Mapping[str, Refusal] = {}
        """By address, as of the last search."""

    def reason(self) -> str:
        """Return why the agent follows none of them, and what to do; empty if it refuses none."""
        for address, refusal in self.refusals.items():
            remedy = MOVE_REMEDY if refusal.reason is RefusalReason.MOVED else REFUSAL_REMEDY
            return f"{refusal.server} at {address} belongs to a cluster that {refusal.reason}. {remedy}"
        return ""

    async def find_successor(self, addresses: list[str], *, is_own_running: bool) -> HeartbeatReply | None:
        """Return the response of a cluster at these addresses that has a leader, and that the agent may follow."""
        for address in self._connections.keys() - set(addresses):
            self._connections.pop(address).close()
        responses = await asyncio.gather(*map(self._ask, addresses))
        refusals = {}
        for address, response in zip(addresses, responses, strict=True):
            if response is None:
                continue
            server, reply = response
            lineage = reported_lineage(reply)
            reason = refusal_reason(self._known.lineage, lineage, is_own_running=is_own_running)
            if reason is None:
                self.close()
                return reply
            refusals[address] = Refusal(server, lineage, reason)
        is_new = bool(refusals) and not self.refusals
        self.refusals = refusals
        if is_new:
            effect = "has no servers" if self._known.lineage.has_moved else "keeps its last state"
            log.warning("rpc: this agent %s, because %s", effect, self.reason())
        return None

    def close(self) -> None:
        """Close the connections."""
        self.refusals = {}
        while self._connections:
            self._connections.popitem()[1].close()

    async def _ask(self, address: str) -> tuple[str, HeartbeatReply] | None:
        """Return a server's name and response, if it has a leader."""
        refusal = self.refusals.get(address)
        connection = self._connections.get(address)
        with suppress(NodeError):
            if connection is None or connection.closed:
                connection = await self._dial(address)
                self._connections[address] = connection
            refused = refusal.lineage if refusal is not None else ()
            reply = await probe_lineage(connection, refused, has_moved=self._known.lineage.has_moved)
            return (connection.peer.node, reply) if reply.known_leader else None
        if connection is not None:
            connection.abort()
        return None
