"""Replica: one server's copy of the replicated state.

It runs RaftCore, Journal, SnapshotStore, StateMachine and Watches on asyncio. It does not forward requests: a server
that is not the leader raises NotLeader, and `node` forwards to the leader.
"""

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any

from raftstate.clock import boot_clock
from raftstate.errors import RaftError, Stopped
from raftstate.raft.core import Member, Members, RaftConfig, RaftCore
from raftstate.raft.install_snapshot import members_dict
from raftstate.raft.interfaces import Snapshots
from raftstate.raft.membership import CommittedMembers, Recovery
from raftstate.raft.messages import BadMessage, Message, decode_message, encode_message
from raftstate.raft.pysyncobj_adapter import ROLES, prepare_log
from raftstate.raft.restore import LogRestore
from raftstate.raft.stalls import StallPlan
from raftstate.replica import backup
from raftstate.replica.announcements import Announcements
from raftstate.replica.conditions import Conditions
from raftstate.replica.driver import Driver
from raftstate.replica.membership import Membership
from raftstate.replica.pending_writes import PendingWrites
from raftstate.replica.read_barriers import ReadBarriers, contact_ms
from raftstate.replica.snapshots import SnapshotManager, free_state
from raftstate.replica.stall_notifier import StallNotifier
from raftstate.replica.types import Peers, RaftStatus
from raftstate.state.machine import StateMachine
from raftstate.storage.journal import Journal
from raftstate.storage.journal_sync import GroupSync
from raftstate.storage.snapshot_format import SnapshotHeader

log = logging.getLogger(__name__)

CLUSTER_ID_TIMEOUT_S, RESTORE_TIMEOUT_S = 10.0, 60.0


class Replica:
    """One server of the cluster. All methods must be called on the event loop that `start` ran on.

    `machine` and `watches` are public for reading; `watches.notify(keys)` is called after each applied command. The
    transport passes messages to `deliver` and reports broken connections to `peer_lost`. `on_failure(error)` is
    called once if the replica must stop, as after a failed sync or a diverged log; the process should then exit with
    an error.
    """

    def __init__(
        self,
        server: str,
        *,
        journal: Journal,
        snapshots: Snapshots,
        machine: StateMachine,
        peers: Peers,
        bootstrap: Members,
        watches: Any = None,
        config: RaftConfig | None = None,
        snapshot_entries: int = 20_000,
        snapshot_bytes: int = 32 * 1024 * 1024,
        clock: Callable[[], float] = boot_clock,
        rng: random.Random | None = None,
        data_dir_locked_at: float | None = None,
        recovery: Recovery | None = None,
        on_failure: Callable[[BaseException], None] | None = None,
    ) -> None:
        self.id = server
        self.machine = machine
        self.watches = watches
        self.failure: BaseException | None = None
        self._journal, self._snapshots, self._peers = journal, snapshots, peers
        self._bootstrap, self._config = bootstrap, config or RaftConfig()
        self._clock, self._rng = clock, rng or random.Random()
        self._data_dir_locked_at, self._recovery = data_dir_locked_at, recovery
        self._on_failure = on_failure
        self._core: RaftCore | None = None
        self.stabilization_s: Callable[[], float] = lambda: 0.0
        """See `RaftCore.stabilization_s`."""
        self.timeout_multiplier: Callable[[], float] = lambda: 1.0
        """See `RaftCore.timeout_multiplier`. Set it before `start`."""
        self._driver: Driver | None = None
        self.syncs = GroupSync()
        self._tasks: set[asyncio.Task[None]] = set()
        self._writes, self._conditions = PendingWrites(clock), Conditions()
        self.reads = ReadBarriers(
            self._running_core,
            self._conditions,
            clock,
            wake=self._wake_driver,
            applied_index=lambda: self.applied_index,
        )
        self.membership = Membership(
            self._running_core, self._conditions, clock, wake=self._wake_driver, propose=self._propose
        )
        self._encoded: tuple[Message | None, bytes] = (None, b"")
        """The message sent last, and its bytes."""
        self._snapshot_manager = SnapshotManager(
            machine,
            snapshots,
            entries=snapshot_entries,
            bytes_=snapshot_bytes,
            clock=clock,
            on_written=self._wake_driver,
            on_replaced=self._state_replaced,
        )
        self._restore_guard = backup.RestoreGuard(self._abandon_restore)
        self.announcements = Announcements(peers)
        self._stall_notifier = StallNotifier(
            self._plan_for_stall, peers.send_notice, interval_s=self._config.heartbeat_s, clock=clock
        )
        self.on_leader(lambda _leader: self._stall_notifier.renew())
        self.wait_reason = ""
        """Why this server has not started yet, for use in error messages."""

    # -- lifecycle -------------------------------------------------------------------------------------------------

    async def bootstrap(self, members: Members, cluster_id: str) -> None:
        """Write the first entries of a new cluster to an empty disk, durably; call it before `start`."""
        prepare_log(self._journal, None, members, cluster_id)
        group = self._journal.take_pending()
        assert group is not None, "the entries are new"
        await asyncio.to_thread(group.sync)

    async def start(self, joined: CommittedMembers | None = None, remembered: CommittedMembers | None = None) -> None:
        """Restore the newest snapshot and start participating. Raises RaftError if the data on disk is damaged.

        `joined` is the membership at the time when this log began as a copy of another. `remembered` is the last one
        that this host saw, which may be that of an earlier cluster.
        """
        await self._snapshot_manager.load(self._journal[0][1] if len(self._journal) else 0)
        if self.watches is not None:  # a server that had to wait has opened views of the empty state
            self.watches.notify_all()
        self._core = RaftCore(
            self.id,
            self._journal,
            self._snapshots,
            self._apply,
            bootstrap=self._bootstrap,
            clock=self._clock,
            rng=self._rng,
            config=self._config,
            data_dir_locked_at=self._data_dir_locked_at,
            recovery=self._recovery,
        )
        if remembered is not None and remembered.cluster_id == self._core.cluster_id:
            self._core.seen_members = remembered
        elif self._recovery is None:
            self._core.seen_members = joined
        self.reads.started()
        self.wait_reason = ""
        self._core.backup = LogRestore(self.machine.restorer, self._replaced_by_backup)
        self._core.stabilization_s = lambda: self.stabilization_s()  # noqa: PLW0108 - it may be set later
        self._core.timeout_multiplier = self.timeout_multiplier
        self._core.stall_notice_sent_at = lambda: self._stall_notifier.sent_at
        self.syncs.open()
        self._loop = asyncio.get_running_loop()  # cached: each lookup costs a system call
        self._driver = Driver(
            self._core,
            self._journal,
            self._loop,
            clock=self._clock,
            run_sync=self.syncs.run,
            send=self._send,
            after=self._after_pump,
            on_failure=self._fail,
        )
        self.announcements.announce_cluster_id(self._core)  # before a message from another cluster can arrive
        self._driver.wake()

    async def stop(self) -> None:
        """Stop gracefully: transfer leadership if another voter can take it, sync, close the journal."""
        if self._driver is None:
            if self._core is None:  # it never started, so only the journal needs closing
                await asyncio.to_thread(self._journal.close)
            return
        if self.failure is None and self.is_leader and len(self._running_core().members.voters) > 1:
            try:
                await self.membership.hand_over(timeout_s=2 * self._config.election_timeout_max_s)
            except RaftError as error:
                log.warning("raft: stopping without a transfer of leadership: %s", error)
        driver, self._driver = self._driver, None
        driver.stop()
        self._stall_notifier.stop()
        self._writes.stop()
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._fail_waiters(Stopped("this server is stopping: try another one"))
        await self.syncs.close(self._journal.close)

    def _fail(self, error: BaseException) -> None:
        self.failure = error
        log.critical("raft: this server is stopping: %s", error, exc_info=error)
        self._fail_waiters(Stopped(f"this server has stopped: {error}"))
        if self._on_failure is not None:
            self._on_failure(error)

    def _running_core(self) -> RaftCore:
        if self._core is None or self._driver is None or self.failure is not None:
            reason = self.failure or self.wait_reason or "try another server"
            raise Stopped(f"this server is not participating in raft: {reason}")
        return self._core

    # -- writes ----------------------------------------------------------------------------------------------------

    def apply(self, envelope: bytes, timeout_s: float = 10.0, *, any_size: bool = False) -> Coroutine[Any, Any, Any]:
        """Replicate a command; return the Applied once it is committed and applied here.

        Raises NotLeader, TooBusy, CommandTooLarge (nothing was proposed), UnknownOutcome, Stopped.
        """
        return self._propose(lambda core, done: core.propose(envelope, done, any_size=any_size), timeout_s)

    async def _propose(
        self, propose: Callable[[RaftCore, Callable[[Any, Any], None]], object], timeout_s: float
    ) -> Any:
        core = self._running_core()
        deadline = self._clock() + timeout_s
        if core.transferring:
            await self._conditions.until(lambda: not core.transferring, timeout_s)
            core = self._running_core()
        result: asyncio.Future[Any] = self._loop.create_future()

        def done(value: Any, error: Any) -> None:
            if result.done():
                return
            if error is not None:
                result.set_exception(error)
            else:
                result.set_result(value)

        propose(core, done)
        self._wake_driver()
        self._writes.add(result, deadline, timeout_s)
        try:
            return await result
        finally:
            self._writes.remove(result)

    def _apply(self, index: int, data: bytes) -> Any:
        started_at = self._clock()
        applied = self.machine.apply(index, data)
        self._snapshot_manager.replay_s += self._clock() - started_at
        self._snapshot_manager.logged_bytes += len(data)
        self._snapshot_manager.logged_changes += 1 + len(applied.touched)
        if self.watches is not None:
            self.watches.notify(applied.touched)
        return applied

    def before_idle_snapshot(self, save_observed: Callable[[], Awaitable[None]]) -> None:
        """See `SnapshotManager.save_observed`."""
        self._snapshot_manager.save_observed = save_observed

    def postpone_idle_snapshot_while(self, needs_log: Callable[[], bool]) -> None:
        """See `SnapshotManager.needs_log`."""
        self._snapshot_manager.needs_log = needs_log

    def require_level(self, level: int) -> None:
        """Keep releases below this feature level from starting on this server's data."""
        self._journal.require_level(level)
        self._wake_driver()

    @property
    def applied_index(self) -> int:
        """The applied index, comparable with those in rows and `Applied`. `status()` has the Raft log index."""
        return 0 if self._core is None else self._core.applied + self.machine.offset

    # -- leadership and membership ---------------------------------------------------------------------------------

    @property
    def started(self) -> bool:
        """Whether this server is participating in Raft."""
        return self._core is not None and self._driver is not None

    @property
    def cluster_id(self) -> str:
        """Id of the cluster that this server belongs to; empty until it is known."""
        return self.announcements.cluster_id

    async def set_cluster_id(self, cluster_id: str) -> None:
        """Assign an ID to a cluster created by release 0.1.0, which has none. Raises NotLeader, UnknownOutcome."""
        await self._propose(lambda core, done: core.propose_cluster_id(cluster_id, done), CLUSTER_ID_TIMEOUT_S)

    @property
    def leader(self) -> str | None:
        """Node id of the leader, if known."""
        return self._core.leader if self._core is not None else None

    @property
    def is_leader(self) -> bool:
        """Whether this server considers itself the leader. Reads and writes do not rely on this."""
        return self._core is not None and self._core.is_leader

    def on_leader(self, callback: Callable[[str | None], None]) -> None:
        """Call `callback(leader)` whenever the leader or its term changes."""
        self.announcements.leader_callbacks.append(callback)

    def follower_stall_s(self) -> float:
        """See `RaftCore.follower_stall_s`."""
        return 0.0 if self._core is None else self._core.follower_stall_s()

    def _plan_for_stall(self) -> StallPlan | None:
        return self._running_core().plan_for_stall() if self.started and self.failure is None else None

    def members(self) -> tuple[Member, ...]:
        """The effective membership, sorted by ID."""
        return self._running_core().members.all

    def current_members(self) -> tuple[Member, ...]:
        """Like `members`, but empty before the start, and while the log's membership is outdated."""
        core = self._core
        if core is None or core.has_outdated_members:
            return ()
        return core.members.all

    def committed_members(self) -> CommittedMembers | None:
        """The current membership; None if it is not known, or not committed yet."""
        core = self._core
        if core is None or not self.current_members():
            return None
        if core.memberships.forced or core.membership_index > core.commit:
            return None
        return CommittedMembers(self.cluster_id, core.membership_index, core.members)

    def status(self) -> RaftStatus:
        """This server's view of the cluster, for operators. It is also available after a failure."""
        core = self._core
        if core is None:
            raise Stopped("this server has not started yet")
        return RaftStatus(
            id=self.id,
            role=ROLES[core.role],
            term=core.term,
            leader=core.leader,
            commit_index=core.commit,
            applied_index=core.applied,
            first_index=core.first_index,
            last_index=core.last_index,
            durable_index=self._journal.durable_index,
            snapshot_index=self._snapshot_manager.index,
            last_contact_ms=contact_ms(core, self._clock()),
            members=core.members.all,
            cluster_id=self.cluster_id or core.cluster_id,
            lag=core.lag(),
            failure=str(self.failure) if self.failure else None,
            last_contact_s=core.last_contact_s(),
            disconnected=core.disconnected(),
            round_trip_s=core.round_trip_s(),
        )

    # -- transport -------------------------------------------------------------------------------------------------

    def deliver(self, peer: str, data: bytes) -> None:
        """Handle a message from the authenticated server `peer`. Raises BadMessage: close that connection."""
        message = decode_message(data)
        if self._driver is None or self.failure is not None or self._core is None:
            return
        try:
            self._core.receive(peer, message)
        except BadMessage:
            raise
        except Exception as error:  # noqa: BLE001 - a core in an unknown state must not go on
            self._driver.fail(error)
            return
        self._driver.on_message()

    def deliver_part(self, peer: str) -> None:
        """Record that a part of a message has arrived from `peer`."""
        if self._driver is not None and self.failure is None and self._core is not None:
            self._core.receive_part(peer)
            self._driver.on_message()

    def delivered(self) -> None:
        """Reply to the messages delivered in this loop iteration, once the connection has no more to deliver."""
        if self._driver is not None:
            self._driver.pump_if_woken()

    def peer_lost(self, peer: str) -> None:
        """Record that the connection to `peer` broke."""
        if self._core is not None and self._driver is not None:
            self._core.peer_lost(peer)
            self.membership.peer_lost(peer)

    def _send(self, peer: str, message: Message) -> None:
        if message is not self._encoded[0]:  # followers share the same append object
            self._encoded = message, encode_message(message)
        self._peers.send(peer, self._encoded[1])

    # -- after each pump -------------------------------------------------------------------------------------------

    def _wake_driver(self) -> None:
        if self._driver is not None:
            self._driver.wake()

    def _after_pump(self) -> None:
        core = self._core
        assert core is not None
        self.announcements.announce(core)
        self._conditions.check()
        work = self._snapshot_manager.pending_work(core)
        if work is not None:
            self._spawn(work)

    def _fail_waiters(self, error: RaftError) -> None:
        self._conditions.fail(error)
        self._writes.fail_all("this server stopped while the write was in flight")

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and self._driver is not None:
            self._driver.fail(error)

    # -- backups ---------------------------------------------------------------------------------------------------

    async def save_snapshot(self) -> AsyncIterator[bytes]:
        """Yield a backup of the applied state in the snapshot file format, without blocking other work.

        To get the newest state, await a read barrier first.
        """
        core = self._running_core()
        header = SnapshotHeader(
            core.applied, core.term_at(core.applied) or 0, members_dict(core.members), time.time(), core.cluster_id
        )
        async for chunk in backup.save(self.machine, header):
            yield chunk

    async def restore_snapshot(
        self,
        chunks: AsyncIterator[bytes],
        *,
        admit: Callable[[Any], None] = lambda _restorer: None,
        note: Callable[[], bytes] = bytes,
    ) -> None:
        """Replace the state on every server with a backup, keeping the membership. Leader only, one at a time.

        The whole backup is verified before anything changes; `admit` receives the verified state and may raise to
        reject it. `note` returns what each state machine's observer is told about the restore.

        Raises SnapshotDamaged, NotLeader, TooBusy, UnknownOutcome.
        """
        self._running_core().require_leader()

        async def propose(step: bytes) -> Any:
            return await self._propose(lambda core, done: core.propose_restore(step, done), RESTORE_TIMEOUT_S)

        await backup.restore(chunks, propose, self.machine.restorer, admit, self._restore_guard.exclusive, note)

    def _abandon_restore(self, step: bytes) -> None:
        try:
            self._running_core().propose_restore(step, lambda _value, _error: None)
        except RaftError:
            return  # losing leadership has already cancelled the restore
        self._wake_driver()

    def _replaced_by_backup(self, replaced: Any) -> None:
        self._snapshot_manager.restored()
        self._state_replaced(replaced)

    def _state_replaced(self, replaced: Any) -> None:
        if self.watches is not None:
            self.watches.notify_all()
        self._spawn(free_state(replaced))
        self._wake_driver()
