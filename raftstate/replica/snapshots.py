"""A replica's snapshots: when to take one, loading one at startup, and installing one from the leader."""

import asyncio
import gc
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from raftstate.errors import JournalDamaged
from raftstate.freed_memory import release_freed_memory
from raftstate.metrics import timing
from raftstate.raft.core import RaftCore
from raftstate.raft.install_snapshot import PendingInstall, members_dict
from raftstate.raft.interfaces import Snapshots
from raftstate.raft.restore import StateRestorer
from raftstate.state.free_store import free_store
from raftstate.state.machine import StateMachine
from raftstate.state.store import Store

log = logging.getLogger(__name__)

SLICE_S, PAUSE_S = 0.002, 0.001
"""How long writing a snapshot may block the loop, and how long it then pauses."""
IDLE_S = 3.0
IDLE_CHANGES_MAX = 150
"""A replica is idle if it has applied no more changes in that time. At such a rate, snapshots cost next to no CPU."""
REPLAY_S_PER_BYTE = 40e-9
"""An idle replica takes a snapshot once its log took this long to apply, for each byte of the last snapshot.

That is about four times as long as writing the snapshot takes, and adds about 1% to the CPU time of a lone write.
"""

_SNAPSHOTS = timing(
    "lictor_snapshot_seconds",
    "Time to write a snapshot of the state, or to install one from the leader.",
    "action",
    consul={"write": "consul.raft.snapshot.persist", "install": "consul.raft.rpc.installSnapshot"},
)


class SnapshotTask:
    """Writes one snapshot of the currently applied state.

    Call `step` until it returns False, then `commit` (blocks on the disk; any thread), then `finish` (on the loop).
    To cancel, or after an error, call `abort`.
    """

    def __init__(self, core: RaftCore, machine: StateMachine, store: Snapshots) -> None:
        self.index = core.applied
        self.bytes = 0
        """The number of bytes of state written so far."""
        term = core.term_at(self.index)
        assert term is not None, "the log keeps applied entries until a snapshot covers them"
        self._core = core
        members = members_dict(core.members_at(self.index))
        self._writer = store.begin(self.index, term, members, core.cluster_ids.at(self.index))
        self._snapshot = machine.snapshot()  # only now, because nothing would close it if `begin` raises
        self._chunks = iter(self._snapshot)

    def step(self) -> bool:
        """Write one chunk; return whether there may be more."""
        chunk = next(self._chunks, None)
        if chunk is None:
            self._snapshot.close()
            return False
        self._writer.write(chunk)
        self.bytes += len(chunk)
        return True

    def commit(self) -> None:
        """Make the snapshot durable. Raises OSError or RaftError."""
        self._writer.commit()

    def finish(self) -> None:
        """Compact the log that the snapshot covers."""
        self._core.compact(self.index, self.bytes)

    def abort(self) -> None:
        """Drop what was written."""
        self._snapshot.close()
        self._writer.abort()


class SnapshotManager:
    """The snapshots of one replica. Only one is taken or installed at a time.

    ``on_written()`` is called after a snapshot is written, so that the log can be compacted. ``on_replaced(old)`` is
    called with the old state after another has replaced it.
    """

    def __init__(
        self,
        machine: StateMachine,
        store: Snapshots,
        *,
        entries: int,
        bytes_: int,
        clock: Callable[[], float],
        on_written: Callable[[], None],
        on_replaced: Callable[[Any], None],
    ) -> None:
        self.index = 0
        """The index of the newest snapshot."""
        self.logged_bytes = 0
        """The size of the commands applied since the newest snapshot. The replica updates it."""
        self.logged_changes = 0
        """The number of those commands and of the keys that they touched."""
        self.replay_s = 0.0
        """How long it took to apply them, which a restart would take again."""
        self.save_observed: Callable[[], Awaitable[None]] = _save_nothing
        """Makes durable what the state's observers have seen, so that they need no replay. Raises OSError."""
        self.needs_log: Callable[[], bool] = lambda: False
        """Tells whether something needs a replay of the log. That postpones an idle snapshot."""
        self._machine, self._store, self._clock = machine, store, clock
        self._entries, self._bytes = entries, bytes_
        self._on_written, self._on_replaced = on_written, on_replaced
        self._size = 0
        self._restored = False
        """Whether a backup was restored since the newest snapshot, in which case the log contains the whole backup.
        """
        self._writing = self._installing = False
        self._idle_test_at = 0.0
        self._changes_at_idle_test = 0

    async def load(self, first_entry: int) -> None:
        """Load the newest snapshot at startup. ``first_entry`` is the index of the journal's first entry, or 0.

        Raises JournalDamaged if no snapshot covers the earlier entries.
        """
        meta = await asyncio.to_thread(self._store.latest, first_entry)
        if meta is not None:
            restorer = self._machine.restorer()
            self._size = await asyncio.to_thread(_feed, restorer, self._store.open(meta))
            restorer.finish()
            self.index = meta.index
        elif first_entry:
            raise JournalDamaged(
                "the journal", 0, f"it begins at index {first_entry}, and no snapshot covers the entries before it"
            )

    def pending_work(self, core: RaftCore) -> Coroutine[Any, Any, None] | None:
        """Return the work that is due, if any: installing the leader's snapshot, or making one."""
        if core.install is not None and not self._installing:
            self._installing = True
            return self._install(core, core.install)
        if self._writing or self._installing:
            return None
        if self._needs_snapshot(core):
            self._writing = True
            return self._take_snapshot(core, _save_nothing)
        if self._wants_idle_snapshot(core):
            self._writing = True
            return self._take_idle_snapshot(core)
        return None

    def restored(self) -> None:
        """Trigger a snapshot soon, because the log contains a whole backup."""
        self._restored = True
        self.logged_bytes = self._bytes + self._size

    def _needs_snapshot(self, core: RaftCore) -> bool:
        """Whether the log has grown enough for a snapshot. The threshold rises with the size of the state."""
        new_entries = core.applied - self.index
        has_grown = new_entries >= self._entries or self.logged_bytes >= self._bytes
        if not core.snapshot_wanted and not (has_grown and self.logged_bytes >= self._size // 4):
            return False
        # A follower may need a new snapshot even without new entries, if the last one is damaged.
        return (new_entries > 0 or core.snapshot_wanted) and _can_snapshot(core)

    def _wants_idle_snapshot(self, core: RaftCore) -> bool:
        """Whether the replica is idle, and a snapshot would shorten a restart by more than it costs."""
        if self.logged_changes < self._entries or self.replay_s < self._size * REPLAY_S_PER_BYTE:
            return False
        if not self._is_idle() or not _can_snapshot(core) or _has_distant_follower(core):
            return False
        return not self.needs_log()

    def _is_idle(self) -> bool:
        """Compare the changes with those at the last test, once in `IDLE_S`."""
        now = self._clock()
        if now < self._idle_test_at:
            return False
        before = self._changes_at_idle_test
        self._idle_test_at = now + IDLE_S
        self._changes_at_idle_test = self.logged_changes
        return 0 < before <= self.logged_changes <= before + IDLE_CHANGES_MAX

    async def _take_idle_snapshot(self, core: RaftCore) -> None:
        """The replica can do without this snapshot. After a failure, it tries again once as many changes follow."""
        logged_bytes = self.logged_bytes
        try:
            await self._take_snapshot(core, self.save_observed)
        except OSError as error:
            self._writing = False
            self.logged_bytes += logged_bytes
            log.warning("raft: no snapshot was taken, so a restart takes longer: %s; check this server's disk", error)

    async def _take_snapshot(self, core: RaftCore, prepare: Callable[[], Awaitable[None]]) -> None:
        with _SNAPSHOTS.labels("write").measure():
            await self._write(core, prepare)

    async def _write(self, core: RaftCore, prepare: Callable[[], Awaitable[None]]) -> None:
        self._reset_counts()
        task = SnapshotTask(core, self._machine, self._store)
        try:
            await prepare()
            slice_end = self._clock() + SLICE_S
            while task.step():
                if self._clock() >= slice_end:
                    await asyncio.sleep(PAUSE_S)
                    slice_end = self._clock() + SLICE_S
            await asyncio.to_thread(task.commit)
        except BaseException:
            task.abort()
            raise
        finally:
            self._writing = False
        task.finish()
        self.index, self._size = max(self.index, task.index), task.bytes
        self._on_written()
        if self._restored:
            self._restored = False
            await asyncio.to_thread(release_freed_memory)

    async def _install(self, core: RaftCore, install: PendingInstall) -> None:
        try:
            with _SNAPSHOTS.labels("install").measure():
                await asyncio.to_thread(install.writer.commit)
                meta = await asyncio.to_thread(self._store.latest, install.index)
                restorer = self._machine.restorer()
                self._size = await asyncio.to_thread(_feed, restorer, self._store.open(meta))
        finally:
            self._installing = False
        # Stale reads have seen the old state until now. There must be no await from here on.
        old_state = restorer.finish()
        core.installed()
        self.index = install.index
        self._reset_counts()
        self._on_replaced(old_state)

    def _reset_counts(self) -> None:
        self.logged_bytes = 0
        self.logged_changes = 0
        self.replay_s = 0.0
        self._changes_at_idle_test = 0


async def _save_nothing() -> None:
    pass


def _has_distant_follower(core: RaftCore) -> bool:
    """Whether a follower would need the whole snapshot, instead of some entries."""
    return any(entries > core.config.trailing_entries for entries in core.lag().values())


def _can_snapshot(core: RaftCore) -> bool:
    term = core.term_at(core.applied)
    return term is not None and not core.backup.in_progress(term)


def _feed(restorer: StateRestorer, chunks: Iterable[bytes]) -> int:
    """Read a snapshot into a new state, in a thread, and return its size in bytes.

    The GC is paused, or it would traverse the state repeatedly.
    """
    size = 0
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for chunk in chunks:
            restorer.feed(chunk)
            size += len(chunk)
        restorer.check()
    finally:
        # Freeze before the GC resumes. Otherwise all new rows are young, and scanning them would stall the loop.
        gc.freeze()
        if was_enabled:
            gc.enable()
    return size


async def free_state(replaced: Any) -> None:
    """Free a replaced state off the loop, because a large one takes time."""
    if isinstance(replaced, Store):
        holder = [replaced]
        del replaced
        await asyncio.to_thread(lambda: free_store(holder.pop()))
        await asyncio.to_thread(release_freed_memory)
