"""The leader removes a member at the request of a server that has lost its Raft data, unless that server is a copy.

A copy of a server's files has the same certificate, so the request proves nothing about the member. But a server
without data takes no part in Raft. If the member still responds, it is another process.
"""

import asyncio

from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.consensus_rpcs import GiveUpVote
from node.errors import NoLeader, Refused
from node.server.backend.actions import Actions
from node.server.backend.dead_servers import DeadServers
from node.server.membership.discovery import PAUSED_WAIT_S, Discovery, Presence, duplicate_error
from raftstate.model.reason_codes import MAYBE_A_COPY
from raftstate.raft.membership import Member, Members
from raftstate.replica.replica import Replica

SILENT_S = 2.0
"""A member that runs responds to the leader many times within this time."""
_MARGIN_S = 0.05


class LostVotes:
    """Handles `GiveUpVote`, and checks each `BeginRepair`."""

    def __init__(self, replica: Replica, discovery: Discovery, dead: DeadServers, actions: Actions) -> None:
        self._replica = replica
        self._discovery = discovery
        self._dead = dead
        self._actions = actions

    async def give_up(self, request: GiveUpVote) -> None:
        """Return once a quorum confirms that the server is no member. Raises NodeError, RaftError."""
        await self._replica.reads.barrier("consistent")
        was_member = Members(self._replica.members()).get(request.id) is not None
        await self.require_gone(request.id, request.address, was_member=request.was_member)
        await self._replica.membership.remove(request.id)
        await self._dead.discard(request.id)
        if was_member:
            cause = "had set its Raft data aside" if request.has_set_aside else "had no Raft data"
            text = f"server {request.id} {cause}, so it gave up its vote to copy the state from the leader"
            lost_data = request.was_member and not request.has_set_aside
            await self._actions.record(ActionKind.REJOIN, text, request.id, lost_data=lost_data)

    async def require_gone(self, server: str, address: str, *, was_member: bool) -> None:
        """Raise Refused if a member may be another process than the one at ``address``, which has lost its data.

        ``was_member``: whether that one has a member's files. Otherwise it has joined to replace the member.
        """
        member = Members(self._replica.members()).get(server)
        if member is None:
            return
        silent_s = await self._silence_s(server)
        if silent_s < SILENT_S:
            raise duplicate_error(member, address)
        if silent_s >= PAUSED_WAIT_S:
            return
        if was_member and address != member.address:
            raise _doubt(member, address, f"was last at {member.address}, and may only be restarting")
        if await self._discovery.presence(member) is Presence.PAUSED:
            raise _doubt(member, address, f"accepts connections at {member.address}, and may only be paused")

    async def _silence_s(self, server: str) -> float:
        """Return for how long a member has not responded. Wait until that is `SILENT_S`, unless it responds."""
        before = self._replica.status()
        await asyncio.sleep(max(0.0, SILENT_S + _MARGIN_S - before.last_contact_s.get(server, 0.0)))
        after = self._replica.status()
        if after.term != before.term or not self._replica.is_leader:
            raise NoLeader
        return after.last_contact_s.get(server, 0.0)


def _doubt(member: Member, address: str, evidence: str) -> Refused:
    return Refused(
        f"the server at {address} lacks its Raft data, and may be a copy of {member.id}, which {evidence}. The "
        f"leader keeps {member.id} until it has been silent for {PAUSED_WAIT_S / 60:g} minutes. If this is a copy, "
        f"stop it. If the original is gone for good, run: lictor operator raft remove-peer -id {member.id}",
        reason=MAYBE_A_COPY,
        http_status=409,
    )
