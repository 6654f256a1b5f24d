"""Describes each election for the history.

Nothing can be written without a quorum, so the next leader reports the outage. It may have been down itself, and then
learns from the other servers when the outage began.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from node.backend.protocol.election_rpcs import ELECTION_KEY, Election, GetLostLeader, LostLeader
from node.errors import NodeError, Refused, Unsupported
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.known_nodes import server_names_in
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica
from raftstate.state.commands import KVSet

OUTAGE_AFTER_S = 3.0
"""A longer time without a leader is a lost quorum. So is a shorter one in which half of the voters were absent."""
FAILOVER_S_MAX = 1.0
"""After a shorter time, the other servers are not asked, because none can have restarted."""
ASK_TIMEOUT_S = 1.0


def with_outage(election: Election, reports: Mapping[str, LostLeader | None], last_write: float) -> Election:
    """Add what preceded an election. ``reports`` is by server, with None for one that was absent. Pure."""
    absent = tuple(sorted(name for name, report in reports.items() if report is None))
    latest = min(filter(None, reports.values()), key=lambda report: report["Seconds"], default=None)
    since = last_write if latest is None else election.time - latest["Seconds"]
    was_lost = election.time - since > OUTAGE_AFTER_S or 2 * len(absent) >= len(reports)
    return replace(
        election,
        previous=latest["ID"] if latest else "",
        leaderless_since=min(since, election.time),
        was_quorum_lost=was_lost,
        absent=absent if was_lost else (),
    )


class Elections:
    """Follows the leaders that this server sees."""

    def __init__(self, replica: Replica, peers: PeerConnections) -> None:
        self._replica = replica
        self._peers = peers
        self._clock = asyncio.get_running_loop().time
        self._leader = replica.leader
        self._changed_at = self._clock()
        self._lost: tuple[str, float] | None = None
        """The previous leader, and when this server last heard from it."""
        self._recorded_term = 0
        replica.on_leader(self._on_leader)

    def _on_leader(self, leader: str | None) -> None:
        self._changed_at = self._clock()
        if self._leader is not None:
            self._lost = (self._leader, self._changed_at - self._replica.status().last_contact_ms / 1000)
        self._leader = leader

    async def lost_leader(self, request: GetLostLeader) -> LostLeader | None:
        """Handle `GetLostLeader`. The time ends with the current leader's election."""
        if self._lost is None:
            return None
        leader, heard_at = self._lost
        end = self._changed_at if self._leader is not None else self._clock()
        return {"ID": leader, "Seconds": end - heard_at}

    async def record(self) -> KVSet | None:
        """Return the write for the election that this server has won, once in each term. Raises RaftError."""
        replica = self._replica
        status = replica.status()
        if status.term == self._recorded_term:
            return None
        self._recorded_term = status.term
        store = replica.machine.store
        names = server_names_in(store, status.members)
        elected_at = time.time() - (self._clock() - self._changed_at)
        election = Election(names.get(replica.id, replica.id), status.term, elected_at)
        is_new_cluster = not store.ca_roots.rows
        last_write = store.clock_us / 1e6
        if not is_new_cluster and (by_id := await self._reports()):
            reports = {names.get(id, id): report for id, report in by_id.items()}
            election = with_outage(election, reports, last_write)
            election = replace(election, previous=names.get(election.previous, election.previous))
        return KVSet(ELECTION_KEY, msgspec.json.encode(election))

    async def _reports(self) -> dict[str, LostLeader | None]:
        """Return what the voters remember, by Raft ID; nothing if only servers of an older release could know it."""
        own = await self.lost_leader(GetLostLeader())
        reports = {self._replica.id: own}
        if own is not None and own["Seconds"] < FAILOVER_S_MAX:
            return reports
        older = []

        async def ask(member: Member) -> None:
            reports[member.id] = None
            with suppress(NodeError, TimeoutError):
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    connection = await self._peers.get(member.id, member.address)
                    try:
                        reports[member.id] = await call_server(connection, GetLostLeader(), ASK_TIMEOUT_S)
                    except (Unsupported, Refused):  # up to 0.9.0
                        older.append(member.id)

        others = [member for member in self._replica.members() if member.voter and member.id != self._replica.id]
        await asyncio.gather(*map(ask, others))
        known = next(filter(None, reports.values()), None)
        if older and known is None:
            return {}
        return reports | dict.fromkeys(older, known)
