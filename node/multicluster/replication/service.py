"""Assembles replication on a server, and runs the leader's part whenever this server is the leader.

The parts that call or serve other datacenters are loaded on first use, because most clusters do not replicate.
"""

import asyncio
import datetime
import logging
from collections.abc import Awaitable, Callable
from functools import cached_property

from node.backend.acl.tokens import TokenResolver
from node.backend.protocol import replication_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.wire import ApplyReply
from node.config.settings import ClusterConfig
from node.errors import NodeError, Refused
from node.jobs import ServerJob
from node.multicluster.replication import messages
from node.multicluster.replication.links import Links
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.progress import OVERDUE_S, Progress
from node.multicluster.replication.sealing import Sealing
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import rounds
from raftstate.clock import utc_now
from raftstate.model.rows.replication import ReplicationState
from raftstate.state.commands import Command
from raftstate.state.replication import STATE
from raftstate.state.replication_tables import DiscardedChanges, is_secondary
from raftstate.state.store import Store
lazy from node.multicluster.replication.forwarding import WriteForwarder
lazy from node.multicluster.replication.new_tokens import NewTokens
lazy from node.multicluster.replication.promotion import Promotions
lazy from node.multicluster.replication.replicator import Replicator
lazy from node.multicluster.replication.source import Source

log = logging.getLogger("lictor.replication")

CONFLICTS_LISTED_MAX = 100
STATUS_TIMEOUT_S = 2.0
START_TIMEOUT_S = 25.0
RETRY_S = 1.0


class Replication:
    """One server's part in replication."""

    def __init__(
        self,
        config: ClusterConfig,
        local: LocalDatacenter,
        links: Links,
        sealing: Sealing,
        tokens: TokenResolver | None,
        write_as_leader: Callable[[Command], Awaitable[ApplyReply]],
        check_write: Callable[[Command], Awaitable[None]],
    ) -> None:
        self.local = local
        replica = local.backend.replica
        self._links = links
        self._sealing = sealing
        self._tokens = tokens
        self._write_as_leader = write_as_leader
        self._check_write = check_write
        self._command_bytes_max = config.limits.command_bytes_max
        self._progress = Progress()
        self._earlier_success = ""
        """The last success before `_progress` was reset. The state records only the last change."""
        self._new_tokens: NewTokens | None = None
        self._leader_tasks: list[asyncio.Task[None]] = []
        self._running_for: tuple[tuple[int, str], Store] | None = None
        """The primary's rank and the store that the leader's tasks were started for. A restore replaces the store."""
        self._tasks = Tasks("replication")
        self._wake = asyncio.Event()
        replica.on_leader(lambda leader: self._wake.set())
        replica.watches.listen((STATE,), self._wake.set)
        links.serve(messages.CHANGES, self._serve_changes)
        links.serve(messages.WRITE, self._serve_write)
        links.serve(messages.ANNOUNCE, self._on_announcement)

    # -- the parts that are loaded on first use ----------------------------------------------------------------------

    @cached_property
    def _source(self) -> Source:
        return Source(self.local, self._sealing, self._tokens, self._check_write)

    @cached_property
    def _promotions(self) -> Promotions:
        return Promotions(self.local, self._links, self._source.require_trusted, self.status, self._tasks)

    @cached_property
    def _forwarder(self) -> WriteForwarder:
        return WriteForwarder(self.local, self._links, self._sealing)

    def _new_replicator(self, replace: bool) -> Replicator:
        return Replicator(
            self.local,
            self._links,
            self._sealing,
            self._write_as_leader,
            command_bytes_max=self._command_bytes_max,
            replace=replace,
        )

    async def _serve_changes(self, caller: str, body: bytes) -> bytes:
        return await self._source.changes(caller, body)

    async def _serve_write(self, caller: str, body: bytes) -> bytes:
        return await self._source.write(caller, body)

    async def _on_announcement(self, caller: str, body: bytes) -> bytes:
        return await self._promotions.on_announcement(caller, body)

    # -- for the rest of the server ----------------------------------------------------------------------------------

    def forwarder_for(self, command_name: str) -> WriteForwarder | None:
        """Return the forwarder that commands of this name must be offered to; None if they are applied here."""
        if self.local.is_replication_enabled and self._forwarder.may_forward(command_name):
            return self._forwarder
        return None

    async def wait_for_token(self, secret_hash: str) -> bool:
        """See `NewTokens.wait_for`. Only the leader of a secondary waits."""
        return self._new_tokens is not None and await self._new_tokens.wait_for(secret_hash)

    async def run(self) -> None:
        """Start and stop the leader's tasks as leadership and the primary change. Runs until cancelled."""
        local = self.local
        try:
            for _ in rounds():
                self._wake.clear()
                is_active = local.backend.replica.is_leader and local.is_replication_enabled
                current = (local.state.primary.rank, local.store) if is_active else None
                if current != self._running_for:
                    self._log_promotion()
                    previous = self._running_for
                    self._running_for = current
                    self._restart()
                    if previous is None or previous[1] is not local.store or not local.state.is_secondary:
                        self._earlier_success = ""
                await self._wake.wait()
        finally:
            self._running_for = None
            await self._tasks.cancel_all()

    def _log_promotion(self) -> None:
        """Log once that this leader now follows another primary, however many datacenters have announced it."""
        state = self.local.state
        if self._running_for is not None and state.is_secondary and state.primary.rank > self._running_for[0]:
            log.warning("replication: %s was promoted to primary (epoch %d)", *reversed(state.primary.rank))

    def _restart(self, *, replace: bool = False) -> None:
        for task in self._leader_tasks:
            task.cancel()
        self._earlier_success = self._progress.last_success or self._earlier_success
        self._progress = Progress()
        self._new_tokens = None
        self._leader_tasks = []
        if self._running_for is None:
            return
        self._leader_tasks.append(
            self._tasks.start_job(ServerJob.PRIMARY_ANNOUNCEMENTS, self._promotions.announce_forever)
        )
        if self.local.state.is_secondary:
            replicator = self._new_replicator(replace)
            self._progress = replicator.progress
            self._leader_tasks.append(self._tasks.start_job(ServerJob.REPLICATION, replicator.run))
            self._new_tokens = NewTokens(self.local, replicator.progress, replicator.catch_up)
            self._leader_tasks.append(self._tasks.start_job(ServerJob.NEW_TOKENS, self._new_tokens.run))
        elif is_secondary(self.local.store):
            self._leader_tasks.append(self._tasks.spawn(self._detach()))

    async def _detach(self) -> None:
        """Record that a former secondary is now configured as its own primary, so that it accepts writes again."""
        local = self.local
        while True:
            try:
                await local.update(lambda state: None if state.is_secondary else state)
            except NodeError as error:
                log.warning("replication: cannot make this datacenter independent yet: %s", error)
                await asyncio.sleep(RETRY_S)
            else:
                return

    def status(self) -> rpcs.ReplicationStatus:
        """Return the status as this server knows it; only the leader knows the progress."""
        state = self.local.state
        progress = self._progress
        if self._running_for is not None and self._running_for[0] != state.primary.rank:
            progress = Progress()  # that of the previous primary, whose tasks are about to be replaced
        last_success = self._progress.last_success or self._earlier_success or state.synced_at
        phase = _phase(state, progress)
        age_ms = _age_ms(last_success)
        is_current = phase == rpcs.REPLICATING and (age_ms or 0) < OVERDUE_S * 1000
        return {
            "State": phase,
            "PrimaryDatacenter": state.primary.datacenter,
            "Epoch": state.primary.epoch,
            "ReplicatedIndex": progress.index or state.source_index,
            "LagMs": 0 if phase == rpcs.PRIMARY or is_current else age_ms,
            "LastSuccess": last_success,
            "LastError": progress.last_error,
            "LastErrorMessage": progress.error_message,
            "Conflicts": progress.conflicts[:CONFLICTS_LISTED_MAX],
            "ConflictCount": len(progress.conflicts),
            "DiscardedChanges": len(self.local.store.of(DiscardedChanges).rows),
        }

    async def get_status(self, request: rpcs.GetReplicationStatus) -> rpcs.ReplicationStatus:
        """Handle ``replication.status``."""
        if not self.local.state.is_secondary:
            return self.status()
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_S):
                return await call_operator(self.local.backend, rpcs.GetLeaderReplicationStatus())
        except NodeError, TimeoutError:
            status = self.status()
            leader = self.local.backend.replica.leader
            status["State"] = rpcs.FAILING
            status["LastErrorMessage"] = "the secondary datacenter has no leader"
            if leader is not None:
                status["LastErrorMessage"] = f"its leader {leader} does not respond"
            return status

    async def get_leader_status(self, request: rpcs.GetLeaderReplicationStatus) -> rpcs.ReplicationStatus:
        """Handle ``replication.leader_status``."""
        return self.status()

    async def promote(self, request: rpcs.Promote) -> rpcs.Promotion:
        """Handle ``replication.promote``."""
        return await self._promotions.promote(force=request.force)

    async def start(self, request: rpcs.StartReplication) -> rpcs.ReplicationStatus:
        """Handle ``replication.start``."""
        if not self.local.state.is_secondary:
            raise Refused("this datacenter is the primary, so there is nothing to replicate", http_status=409)
        self._restart(replace=request.replace)
        await wait_for_event(self._progress.attempted, START_TIMEOUT_S)
        return self.status()


def _phase(state: ReplicationState, progress: Progress) -> str:
    if not state.is_secondary:
        return rpcs.PRIMARY
    if progress.conflicts:
        return rpcs.BLOCKED
    if progress.is_failing:
        return rpcs.SYNCING if progress.is_recovering else rpcs.FAILING
    return rpcs.REPLICATING if progress.last_success else rpcs.SYNCING


def _age_ms(time: str) -> int | None:
    return max(0, round((utc_now() - datetime.datetime.fromisoformat(time)).total_seconds() * 1000)) if time else None
