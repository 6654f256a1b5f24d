"""The leader asks the other servers about one that it cannot reach, because the fault may be in its own link."""

import asyncio

from node.backend.protocol.consensus_rpcs import ProbeMember
from node.errors import NodeError
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.discovery import Discovery
from raftstate.raft.membership import Member, Members
from raftstate.replica.replica import Replica

TIMEOUT_S = 4.0


class IndirectProbes:
    """Both sides of `ProbeMember`."""

    def __init__(self, replica: Replica, discovery: Discovery, peers: PeerConnections) -> None:
        self._replica = replica
        self._discovery = discovery
        self._peers = peers

    async def probe(self, request: ProbeMember) -> bool:
        """Handle `ProbeMember`."""
        member = Members(self._replica.members()).get(request.id)
        return member is not None and await self._discovery.is_at(member.id, member.address)

    async def responds_to_others(self, server: str) -> bool:
        """Whether another member can reach a server."""
        others = [member for member in self._replica.members() if member.id not in (server, self._replica.id)]
        return any(await asyncio.gather(*(self._ask(other, server) for other in others)))

    async def _ask(self, other: Member, server: str) -> bool:
        try:
            connection = await self._peers.get(other.id, other.address)
            return await call_server(connection, ProbeMember(server), TIMEOUT_S)
        except NodeError:  # it is down too, or its release lacks the RPC
            return False
