"""Describes each election for the history.

Nothing can be written without a quorum, so the next leader reports the outage. It may have been down itself, and then
learns from the other servers when the outage began.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from node.backend.protocol.election_rpcs import ELECTION_KEY, Election, GetLostLeader, LostLeader
from node.errors import NodeError
from node.server.backend.peers import PeerConnections, call_server
from node.server.membership.known_nodes import server_names_in
from node.server.membership.leader_contact import TICK_S, EarlierWrites, LeaderContact
from raftstate.raft.membership import Member
from raftstate.raft.stalls import STALL_S_MAX
from raftstate.replica.replica import Replica
from raftstate.state.commands import KVSet
from raftstate.state.store import Store

OUTAGE_AFTER_S = 3.0
"""A longer time without a leader is a lost quorum. So is a shorter one in which half of the voters were absent."""
FAILOVER_S_MAX = 1.0
"""After a shorter time, the other servers are not asked, because none can have restarted."""
ASK_TIMEOUT_S = 1.0


def with_outage(election: Election, reports: Mapping[str, LostLeader | None], last_write: float) -> Election:
    """Add what preceded an election. ``reports`` is by server, with None for one that was absent. Pure."""
    absent = [name for name, report in reports.items() if report is None]
    paused = [name for name, report in reports.items() if report and report["WasPaused"]]
    latest = min(filter(None, reports.values()), key=lambda report: report["Seconds"], default=None)
    since = last_write if latest is None else election.time - latest["Seconds"]
    was_lost = election.time - since > OUTAGE_AFTER_S or 2 * len(absent) >= len(reports)
    return replace(
        election,
        previous=latest["ID"] if latest else "",
        leaderless_since=min(since, election.time),
        was_quorum_lost=was_lost,
        absent=tuple(sorted(absent + paused)) if was_lost else (),
    )


def _stored_term(store: Store) -> int:
    row = store.kv.rows.get(ELECTION_KEY)
    return msgspec.json.decode(row.value, type=Election).term if row and row.value else 0


class Elections:
    """Writes the record of this server's elections, and tells other winners what it knows."""

    def __init__(self, replica: Replica, peers: PeerConnections, earlier_writes: EarlierWrites) -> None:
        self._replica = replica
        self._peers = peers
        self._earlier_writes = earlier_writes
        self._clock = asyncio.get_running_loop().time
        self._contact = LeaderContact(self._clock())
        self._timer: asyncio.TimerHandle | None = None
        self._recorded_term = 0
        replica.on_leader(self._on_leader)

    def watch_pauses(self, write: Callable[[KVSet], object]) -> None:
        """Notice the pauses of this process. A leader that was paused with a majority may keep its term."""
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self.watch_pauses, write)
        now = self._clock()
        self._contact.tick(now)
        gap = self._contact.take_ended_gap(now) if self._replica.is_leader else None
        if gap is None or gap[1] - gap[0] <= STALL_S_MAX:  # a leader may be busy for that long
            return
        status = self._replica.status()
        name = server_names_in(self._replica.machine.store, status.members).get(self._replica.id, self._replica.id)
        start, end = (time.time() - (now - at) for at in gap)
        record = Election(
            name, status.term, end, name, start, was_quorum_lost=True, absent=(name,), is_same_term=True
        )
        write(KVSet(ELECTION_KEY, msgspec.json.encode(record)))

    async def stop(self) -> None:
        """End `watch_pauses`."""
        if self._timer is not None:
            self._timer.cancel()

    def _on_leader(self, leader: str | None) -> None:
        now = self._clock()
        status = self._replica.status()
        self._contact.change(leader, status.term, now - status.last_contact_ms / 1000, now)
        self._earlier_writes.read(self._replica.machine.store)

    async def lost_leader(self, request: GetLostLeader) -> LostLeader | None:
        """Handle `GetLostLeader`."""
        return self._contact.before(request.term, request.recorded_term, self._clock())

    async def record(self) -> KVSet | None:
        """Return the write for the election that this server has won, once in each term. Raises RaftError."""
        replica = self._replica
        status = replica.status()
        if status.term == self._recorded_term:
            return None
        self._recorded_term = status.term
        store = replica.machine.store
        names = server_names_in(store, status.members)
        elected_at = time.time() - (self._clock() - self._contact.changed_at)
        election = Election(names.get(replica.id, replica.id), status.term, elected_at)
        is_new_cluster = not (store.ca_roots.rows or self._earlier_writes.last_at)
        last_write = self._earlier_writes.last_at or elected_at
        request = GetLostLeader(status.term, _stored_term(store))
        if not is_new_cluster and (by_id := await self._reports(request)):
            reports = {names.get(id, id): report for id, report in by_id.items()}
            election = with_outage(election, reports, last_write)
            election = replace(election, previous=names.get(election.previous, election.previous))
        return KVSet(ELECTION_KEY, msgspec.json.encode(election))

    async def _reports(self, request: GetLostLeader) -> dict[str, LostLeader | None]:
        """Return what the voters remember, by Raft ID."""
        own = await self.lost_leader(request)
        reports = {self._replica.id: own}
        if own is not None and own["Seconds"] < FAILOVER_S_MAX:
            return reports

        async def ask(member: Member) -> None:
            reports[member.id] = None
            with suppress(NodeError, TimeoutError):
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    connection = await self._peers.get(member.id, member.address)
                    reports[member.id] = await call_server(connection, request, ASK_TIMEOUT_S)

        others = [member for member in self._replica.members() if member.voter and member.id != self._replica.id]
        await asyncio.gather(*map(ask, others))
        return reports
