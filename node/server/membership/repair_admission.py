"""The leader lets one damaged server repair itself at a time, and records the repairs for ``lictor status``."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

import msgspec

from node.backend.interface import Applied
from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.consensus_rpcs import BeginRepair, RepairRecord
from node.server.backend.actions import Actions
from node.server.membership.lost_votes import LostVotes
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.wire import from_json_or
from raftstate.raft.membership import Members
from raftstate.replica.replica import Replica
from raftstate.state.commands import Command, KVSet
from raftstate.state.store import Store

log = logging.getLogger("lictor.server")

KEY = INTERNAL_PREFIX + "repairs"
REPORTED_S = 24 * 3600.0
TURN_S = 600.0
"""The longest that an unfinished repair delays the next one."""


def recent_repairs(store: Store, now: float) -> list[RepairRecord]:
    """Return each server's last repair, if it began within the last day."""
    row = store.kv.rows.get(KEY)
    records = from_json_or(row.value if row else None, list[RepairRecord], [])
    return [record for record in records if abs(now - record.time) < REPORTED_S]


class RepairAdmission:
    """Handles `BeginRepair`."""

    def __init__(
        self, replica: Replica, apply: Callable[[Command], Awaitable[Applied]], votes: LostVotes, actions: Actions
    ) -> None:
        self._replica = replica
        self._apply = apply
        self._votes = votes
        self._actions = actions
        self._lock = asyncio.Lock()

    async def begin(self, request: BeginRepair) -> str:
        """Raises NodeError, RaftError."""
        async with self._lock:
            await self._replica.reads.barrier("consistent")
            await self._votes.require_gone(request.id, request.address, was_member=True)
            now = time.time()
            others = [item for item in recent_repairs(self._replica.machine.store, now) if item.node != request.id]
            voters = Members(self._replica.members()).voters
            for other in others:
                if other.node not in voters and abs(now - other.time) < TURN_S:
                    return other.node
            records = [*others, RepairRecord(request.id, request.damage, now)]
            (await self._apply(KVSet(KEY, msgspec.json.encode(records)))).unwrap()
            await self._replica.membership.remove(request.id)
        log.warning("leader: %s has damaged raft data, and rejoins as a non-voter", request.id)
        text = f"server {request.id} gave up its vote to replace its damaged Raft data"
        await self._actions.record(ActionKind.REPAIR, text, request.id)
        return ""
