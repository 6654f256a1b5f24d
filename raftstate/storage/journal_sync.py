"""Journal syncs: through the kernel's asynchronous I/O where that is fast, otherwise in a thread.

A *group* is a batch of journal writes that share one sync. Neither method blocks the event loop. With asynchronous
I/O, the loop writes a group to the page cache itself, which takes microseconds while the disk keeps up. After a slow
write or sync, a thread does both the writes and the syncs for a while.

There is one exception. A follower that is serving no client requests has nothing to do but wait for its disk, and a
completion notification costs as much as a sync on a fast disk. The loop therefore syncs inline if the disk is fast,
no request has arrived since the last sync, and the caller allows it.

Servers keep the kernel's default time slice. On a busy host, one of 0.5 ms gives a single client about 10% more
writes, but concurrent clients about 10% fewer.

A follower with clients does not sync on the event loop, because they would lose 75% of their read throughput.

If a fast disk suddenly hangs during a sync on the event loop, that follower stops responding. Pre-vote keeps it from
starting an election afterwards. If this happens to all followers, the leader may step down, but it could not have
committed anything anyway.

These alternatives were rejected:

- Syncing on the leader's event loop: One disk stall would cause an election.
- io_uring: Many containers forbid it; no maintained binding.
- A GIL-free thread or separate process: Wakeups cost 40 to 60 µs more.
- Writing zeros, ``RWF_DSYNC``, ``O_DSYNC``, ``O_DIRECT``: No measurable difference.
- Delaying the leader's sync to batch: Every write then needs both followers.
"""

import asyncio
import errno
import logging
import resource
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Protocol

from raftstate.errors import RaftError
from raftstate.loop_load import LOOP, LoopLoad
from raftstate.metrics import timing
from raftstate.storage import disk
from raftstate.storage.disk_aio import DiskAio

log = logging.getLogger(__name__)

SLOW_WRITE_S, SLOW_SYNC_S = 0.01, 0.1
"""Limits for a write to the page cache and for a sync. If one takes longer, the disk counts as slow."""
THREAD_FALLBACK_S = 2.0
"""How long a thread does all writes and syncs of a slow disk."""
INLINE_BACKOFF_S = 10.0
"""How long inline syncs are disabled after one took longer than SLOW_SYNC_S."""
INLINE_S_MAX = 0.002
"""Inline syncs are also disabled when more than half of them take longer than this."""
PROBE_INTERVAL = 16
"""While inline syncs are disabled by INLINE_S_MAX, one sync in this many still runs inline to measure the disk. The
timings of other syncs include scheduling delay.
"""
_MEDIAN_S_MIN, _MEDIAN_S_MAX = INLINE_S_MAX / 8, INLINE_S_MAX * 2
_STEP = 1 / 16
RECENT_S = 60.0
"""Older syncs say nothing about the disk."""

SyncDone = Callable[[BaseException | None], None]


class Group(Protocol):
    """Journal writes that become durable together, through `sync`, or through `write`, fdatasync and `synced`."""

    def sync(self) -> None:
        """Write and fdatasync; blocks."""

    def write(self) -> int:
        """Write if that only needs the page cache, and return the descriptor to sync, or -1 if `sync` is needed."""

    def synced(self, error: OSError | None) -> None:
        """Record that the fdatasync after `write` finished. Raises JournalFailed for an `error`."""


_SYNC = timing(
    "lictor_disk_sync_seconds",
    "Time to write entries to the journal and sync it.",
    consul="consul.raft.leader.dispatchLog",
)


def _times_blocked() -> int:
    """Return how often this thread has waited for anything other than a core."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


class GroupSync:
    """Runs one server's syncs, one at a time. It belongs to the loop on which `open` is called."""

    def __init__(self, load: LoopLoad = LOOP) -> None:
        self._load, self._requests_seen = load, load.requests
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raft-sync")
        self._aio: DiskAio | None = None
        self._use_thread_until = self._no_inline_until = self._started_at = 0.0
        self._median_s = INLINE_S_MAX
        """The approximate median of inline sync times. An unmeasured disk is assumed to be fast."""
        self._syncs_since_probe = 0
        self._recent = deque([(0.0, 0.0)] * 3, maxlen=3)
        """How long each of the last syncs took, and when it ended."""
        self._simulated_delay_s = 0.0
        self._delayed: tuple[asyncio.TimerHandle, Callable[[], None]] | None = None
        """The sync that is waiting for the simulated delay."""
        self._idle: asyncio.Event = asyncio.Event()
        self._idle.set()

    def open(self) -> None:
        """Use asynchronous I/O if it is available."""
        self._loop = asyncio.get_running_loop()
        try:
            self._aio = DiskAio()
        except OSError as error:
            log.info("raft: the journal is synced by a thread: %s", error)

    def run(self, group: Group, done: SyncDone, *, inline: bool = False) -> bool:
        """Make the group durable, then call `done(error or None)` on the loop.

        `inline` means that the caller would only wait, so the sync may run inline. In that case this returns True
        with the group durable, or raises JournalFailed, and `done` is not called.
        """
        self._started_at = started_at = time.monotonic()
        if self._simulated_delay_s:
            self._idle.clear()
            self._delay(partial(self._in_thread, group.sync, done))
            return False
        previous_requests, self._requests_seen = self._requests_seen, self._load.requests
        # If requests have arrived, more may follow, and an inline sync would delay them.
        run_inline = (
            inline
            and previous_requests == self._requests_seen
            and started_at >= self._no_inline_until
            and started_at >= self._load.watched_until
            and self._may_sync_inline()
        )
        if started_at < self._use_thread_until or (self._aio is None and not run_inline):
            self._in_thread(group.sync, done)
            return False
        blocked_before = _times_blocked()
        try:
            fd = group.write()
        except RaftError as error:
            self._idle.clear()
            self._loop.call_soon(self._finish, done, error)
            return False
        # On a busy host, a write is also slow if it was preempted. A thread would then only add handovers.
        if time.monotonic() > started_at + SLOW_WRITE_S and _times_blocked() > blocked_before:
            self._use_thread_until = time.monotonic() + THREAD_FALLBACK_S
        if fd < 0:
            self._in_thread(group.sync, done)
        elif run_inline:
            self._sync_inline(group, fd)
            return True
        else:
            self._sync_async(group, fd, done)
        return False

    def _sync_inline(self, group: Group, fd: int) -> None:
        sync_error: OSError | None = None
        try:
            disk.sync_data(fd)
        except OSError as error:
            sync_error = error
        elapsed_s = self._record_duration()
        if elapsed_s > SLOW_SYNC_S:
            self._no_inline_until = time.monotonic() + INLINE_BACKOFF_S
        if elapsed_s > self._median_s:
            self._median_s = min(_MEDIAN_S_MAX, self._median_s * (1 + _STEP))
        else:
            self._median_s = max(_MEDIAN_S_MIN, self._median_s * (1 - _STEP))
        group.synced(sync_error)

    def _sync_async(self, group: Group, fd: int, done: SyncDone) -> None:
        aio = self._aio
        assert aio is not None, "without asynchronous I/O, a thread does the sync"
        self._idle.clear()
        try:
            aio.sync(fd, lambda error: self._synced(group, error, done))
        except OSError as error:
            # The sync was not started: this file system does not support the call.
            log.info("raft: the journal is synced by a thread: %s", error)
            self._aio = None
            aio.close()
            self._in_thread(lambda: disk.sync_data(fd), lambda sync_error: self._synced(group, sync_error, done))

    def recent_sync_s(self) -> float:
        """Return the median duration of the last three syncs, or that of the sync in flight if it is stuck."""
        now = time.monotonic()
        durations = sorted(elapsed_s if now - ended_at < RECENT_S else 0.0 for elapsed_s, ended_at in self._recent)
        in_flight_s = 0.0 if self._idle.is_set() else now - self._started_at
        return max(durations[1], in_flight_s if in_flight_s > THREAD_FALLBACK_S else 0.0)

    def simulate_delay(self, delay_s: float) -> None:
        """Make each sync take this much longer, including one that is waiting already. For local clusters only."""
        self._simulated_delay_s = delay_s
        if self._delayed is not None:
            timer, start = self._delayed
            timer.cancel()
            self._delay(start)

    def _delay(self, start: Callable[[], None]) -> None:
        def on_timer() -> None:
            self._delayed = None
            start()

        wait_s = max(0.0, self._started_at + self._simulated_delay_s - time.monotonic())
        self._delayed = (self._loop.call_later(wait_s, on_timer), start)

    async def idle(self) -> None:
        """Return once no sync is in flight."""
        await self._idle.wait()

    async def close(self, final: Callable[[], None] = lambda: None) -> None:
        """Wait for any sync in flight, run `final` off the loop, and release all resources."""
        self.simulate_delay(0.0)
        await self.idle()
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, final)
        finally:
            self._thread.shutdown(wait=False)
            if self._aio is not None:
                self._aio.close()
                self._aio = None

    def _in_thread(self, work: Callable[[], None], done: SyncDone) -> None:
        self._idle.clear()

        def finished(work: Future[None]) -> None:
            self._loop.call_soon_threadsafe(self._finish, done, work.exception())

        self._thread.submit(work).add_done_callback(finished)

    def _synced(self, group: Group, sync_error: BaseException | None, done: SyncDone) -> None:
        error: BaseException | None = None
        if sync_error is not None and not isinstance(sync_error, OSError):
            # Any error means the data is not durable.
            sync_error = OSError(errno.EIO, f"the sync failed with {sync_error!r}")
        try:
            group.synced(sync_error)
        except RaftError as failure:
            error = failure
        self._finish(done, error)

    def _finish(self, done: SyncDone, error: BaseException | None) -> None:
        self._record_duration()
        self._idle.set()
        done(error)

    def _may_sync_inline(self) -> bool:
        if self._recent[-1][0] > SLOW_SYNC_S:
            return False
        if self._median_s <= INLINE_S_MAX:
            return True
        self._syncs_since_probe = (self._syncs_since_probe + 1) % PROBE_INTERVAL
        return not self._syncs_since_probe

    def _record_duration(self) -> float:
        """Record and return how long the group that just finished took to write and sync."""
        now = time.monotonic()
        elapsed_s = now - self._started_at
        self._recent.append((elapsed_s, now))
        _SYNC.labels().observe(elapsed_s)
        if elapsed_s > SLOW_SYNC_S:
            self._use_thread_until = now + THREAD_FALLBACK_S
        return elapsed_s
