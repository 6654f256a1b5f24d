"""The leader adds a server, or records its new address."""

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.operator_rpcs import AddPeer, WasRemovedAsDead
from node.server.backend.actions import Actions
from node.server.backend.dead_servers import DeadServers
from node.server.backend.feature_level import FeatureLevel
from node.server.backend.operator_handlers import RESPONSE_S
from node.server.membership.discovery import Discovery, duplicate_error
from raftstate.raft.membership import Members
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")


class PeerAdmission:
    """Handles `AddPeer` and `WasRemovedAsDead`."""

    def __init__(
        self, replica: Replica, discovery: Discovery, level: FeatureLevel, dead: DeadServers, actions: Actions
    ) -> None:
        self._replica = replica
        self._discovery = discovery
        self._level = level
        self._dead = dead
        self._actions = actions

    async def add(self, request: AddPeer) -> None:
        """Add or move a server, and wait until it is a voter. Raises Refused, RaftError."""
        await self._level.admit(request.id, request.address)
        await self._reject_duplicate(request)
        await self._free_address(request)
        async with self._recording_moves({request.id: request.address}):
            await self._replica.membership.add(request.id, request.address, request.spec.timeout_s - RESPONSE_S)
        await self._dead.discard(request.id)

    async def was_removed_as_dead(self, request: WasRemovedAsDead) -> bool:
        """Raises RaftError."""
        await self._replica.reads.barrier("default")
        return request.id in self._dead

    async def _reject_duplicate(self, request: AddPeer) -> None:
        """A clone, or a host that returns after it was replaced, must not take the place of a running server."""
        member = Members(self._replica.members()).get(request.id)
        if member is None or member.address == request.address:
            return
        if await self._discovery.is_at(member.id, member.address) and await self._is_running(request):
            raise duplicate_error(member, request.address)

    async def _free_address(self, request: AddPeer) -> None:
        """If the server has taken over another member's address, move that member or remove it, as Consul does."""
        owners = [member.id for member in self._replica.members() if member.address == request.address]
        if not owners or owners[0] == request.id or not await self._is_running(request):
            return
        addresses = await self._discovery.advertised_addresses()
        if owners[0] in addresses:
            async with self._recording_moves(addresses):
                await self._replica.membership.move(addresses)
            return
        log.warning("leader: removing server %s, because %s now has its address", owners[0], request.id)
        await self._replica.membership.remove(owners[0])
        text = f"the leader removed server {owners[0]} from Raft, because {request.id} runs at its address"
        await self._actions.record(ActionKind.REMOVE_SERVER, text, owners[0])

    @asynccontextmanager
    async def _recording_moves(self, addresses: Mapping[str, str]) -> AsyncIterator[None]:
        """Record the members to which the block gives these addresses. Each may be a copy that takes over."""
        moving = [old for old in self._replica.members() if addresses.get(old.id, old.address) != old.address]
        yield
        for old in moving:
            text = f"server {old.id} at {addresses[old.id]} took the place of the one at {old.address}"
            await self._actions.record(ActionKind.MOVE_SERVER, text, old.id)

    async def _is_running(self, request: AddPeer) -> bool:
        return await self._discovery.is_at(request.id, request.address)
