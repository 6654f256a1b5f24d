"""The leader records a recovery or a restore in the state, and then watches for the servers that it has replaced.

It keeps checking those servers for 30 days, and ``lictor status`` reports ``two-leaders`` if they elect a leader.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from typing import NamedTuple

from msgspec.structs import replace

from node.backend.protocol.consensus_rpcs import StrayServer
from node.backend.protocol.lineage import Lineage, after_recovery, after_taking_hosts, cluster_id_of, may_continue
from node.backend.protocol.operator_rpcs import TakeHosts
from node.backend.protocol.rollbacks import GetRollbacks, Rollback, Rollbacks
from node.backend.protocol.wire import HeartbeatReply
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.lineage_probe import probe_lineage, reported_lineage
from node.backend.selection.server_names import SERVER_SERVICE
from node.errors import NodeError, NoLeader, UntrustedServer
from node.server.lineage.stored import Record, lineage_of, record_in, rollbacks_in, storing, storing_rollbacks
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.values.address import host_port
from raftstate.raft.membership import Recovery
from raftstate.replica.replica import Replica
from raftstate.state.commands import Command
from raftstate.state.store import Store

log = logging.getLogger("lictor.leader")

RETRY_S = 0.5
WATCH_INTERVAL_S = 10.0
WATCH_S = 30 * 24 * 3600.0
"""For how long after a recovery the leader asks the replaced servers whether they have a leader again."""


class RecoveredState(NamedTuple):
    """What a backup or a survivor's state says about its origin."""

    lineage: Lineage
    servers: Mapping[str, str]
    """Their addresses, by name."""
    last_index: int = 0

    @classmethod
    def of(cls, store: Store) -> RecoveredState:
        """Read a state."""
        rows = store.services.by_name.get(SERVER_SERVICE, {}).values()
        servers = {row.node: host_port(store.nodes.rows[row.node].address, row.port) for row in rows}
        return cls(record_in(store).lineage, servers, store.index)


class Recoveries:
    """``write`` does not forward to another leader. ``dial`` connects to an address without naming a cluster.

    ``forced``: the last recovery that an operator has run on this server.
    """

    def __init__(
        self,
        replica: Replica,
        write: Callable[[Command], Awaitable[object]],
        dial: Callable[[str], Awaitable[ClientConnection]],
        forced: Recovery | None,
    ) -> None:
        self._forced = forced
        self._replica = replica
        self._write = write
        self._dial = dial
        self._writing = asyncio.Lock()
        self._wake = asyncio.Event()
        self._untrusted: set[str] = set()
        """Addresses with a server of another node CA, which would log each further attempt."""
        self.second_leader: StrayServer | None = None
        """A replaced server that has a leader again, as of the leader's last round."""
        replica.on_leader(lambda leader: self._wake.set())

    @property
    def _store(self) -> Store:
        store: Store = self._replica.machine.store
        return store

    def current(self) -> Record:
        """Return the stored record, with the cluster's current lineage."""
        return replace(record_in(self._store), lineage=lineage_of(self._store, self._replica.cluster_id))

    async def run(self) -> None:
        """While this server leads, store a missing lineage, and look for a `second_leader`. Runs forever."""
        for _ in rounds():
            self._wake.clear()
            try:
                wait_s = await self._lead() if self._replica.is_leader else None
            except (NodeError, RaftError) as error:
                log.debug("leader: cannot store the lineage yet: %s", error)
                wait_s = RETRY_S
            if wait_s is None:
                self.second_leader = None
            await wait_for_event(self._wake, wait_s)

    async def after_restore(self, before: Record, backup: RecoveredState) -> str:
        """Store the lineage. If that makes this cluster a copy, return a running server of the original."""
        try:
            async with self._writing:
                rollback = Rollback(
                    backup.last_index, cluster_id_of(backup.lineage), self._replica.cluster_id, _suffix()
                )
                await self._write(storing_rollbacks((*rollbacks_in(self._store), rollback)))
                return await self._record_recovery(before, backup)
        except (NodeError, RaftError) as error:
            log.warning("leader: the next leader will store the lineage of the restored state: %s", error)
            return ""
        finally:
            self._wake.set()

    async def take_hosts(self, request: TakeHosts) -> None:
        """Handle `TakeHosts`. Raises NodeError, RaftError."""
        async with self._writing:
            record = self.current()
            if not record.lineage:
                raise NoLeader
            await self._write(storing(replace(record, lineage=after_taking_hosts(record.lineage, _suffix()))))
        log.warning("leader: hosts that reach none of their own servers may now follow this cluster")

    async def rollbacks(self, request: GetRollbacks) -> Rollbacks:
        """Handle `GetRollbacks`. Raises RaftError."""
        await self._replica.reads.barrier("default")
        return Rollbacks(self._replica.cluster_id, self._rollbacks())

    def _rollbacks(self) -> tuple[Rollback, ...]:
        """Return the stored rollbacks, followed by that of a forced recovery which no leader has stored yet."""
        stored = rollbacks_in(self._store)
        forced = self._forced
        cluster_id = self._replica.cluster_id
        if forced is None or not forced.kept_index or forced.cluster_id != cluster_id:
            return stored
        if self._has_stored_lineage() or (stored and stored[-1].to_cluster == cluster_id):
            return stored
        return (*stored, Rollback(forced.kept_index, forced.former_cluster_id, cluster_id))

    def _has_stored_lineage(self) -> bool:
        return cluster_id_of(record_in(self._store).lineage) == self._replica.cluster_id

    async def _lead(self) -> float | None:
        """Return when the next round is due; None if only an election or a restore can bring work."""
        await self._replica.reads.leader_caught_up(WATCH_INTERVAL_S)
        cluster_id = self._replica.cluster_id
        if not (cluster_id and self._store.ca_roots.rows):  # a new cluster stores its lineage before its CA
            return RETRY_S
        async with self._writing:
            if (rollbacks := self._rollbacks()) != rollbacks_in(self._store):
                await self._write(storing_rollbacks(rollbacks))
            if not self._has_stored_lineage():
                await self._record_recovery(Record((cluster_id,)), RecoveredState.of(self._store))
        record = record_in(self._store)
        former_servers = self._without_members(record.former_servers)
        if not former_servers or time.time() > record.recovered_at + WATCH_S:
            return None
        self.second_leader = await self._running_original(RecoveredState(record.lineage[:-1], former_servers))
        return WATCH_INTERVAL_S

    async def _record_recovery(self, before: Record, state: RecoveredState) -> str:
        """A copy of a cluster that still runs gets no ancestors, so a drill cannot take that cluster's hosts."""
        record = replace(before, lineage=after_recovery(before.lineage, state.lineage, _suffix()))
        original = None
        if set(record.lineage) != set(before.lineage):
            state = state._replace(servers=self._without_members(state.servers))
            self._untrusted.clear()
            original = await self._running_original(state)
            record = Record(record.lineage, state.servers, time.time(), may_be_copy=bool(self._untrusted))
        if original is not None:
            log.warning("leader: %s still runs the original of this state, and keeps its hosts", original.node)
            record = before
        if record != record_in(self._store):
            await self._write(storing(record))
        return f"{original.node} at {original.address}" if original is not None else ""

    def _without_members(self, servers: Mapping[str, str]) -> dict[str, str]:
        members = {member.address for member in self._replica.members()}
        return {name: address for name, address in servers.items() if address not in members}

    async def _running_original(self, state: RecoveredState) -> StrayServer | None:
        """Return the leader, or else the closest follower, of another cluster that continues this state."""
        replies = await asyncio.gather(*map(self._ask, state.servers.values()))
        found = [
            (reply.last_contact_ms, name, address)
            for (name, address), reply in zip(state.servers.items(), replies, strict=True)
            if reply is not None and self._is_original(reply, state.lineage)
        ]
        if not found:
            return None
        _, name, address = min(found)
        return StrayServer(name, address, is_leader=True)

    def _is_original(self, reply: HeartbeatReply, recovered: Lineage) -> bool:
        is_other = reply.cluster_id != self._replica.cluster_id
        return is_other and reply.known_leader and may_continue(reported_lineage(reply), recovered)

    async def _ask(self, address: str) -> HeartbeatReply | None:
        if address in self._untrusted:
            return None
        try:
            with closing(await self._dial(address)) as connection:
                return await probe_lineage(connection)
        except UntrustedServer:
            self._untrusted.add(address)
            return None
        except NodeError:
            return None


def _suffix() -> str:
    return os.urandom(4).hex()
