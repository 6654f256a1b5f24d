"""Observes a server's state machine, and feeds its archive in a thread. A write never waits for the history."""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.protocol.history_rpcs import RESTORED, SNAPSHOT, RowChange, WriteRecord
from node.config.settings import HistorySettings
from node.errors import NodeError
from node.host.files import is_disk_full
from node.observability.audit_log.writes import restore_record
from node.observability.history import purge
from node.observability.history.archive import Archive, seconds_of
from node.observability.history.capture import Captured, capture, records_of
from node.observability.history.clock import ExpiryClock
from node.observability.history.streams import Streams
from node.observability.write_queue import WriteQueue
from node.security.ca.key_ring import KeyRing
from proxy.logs.limited_log import LimitedLog
from proxy.net.jobs import rounds
from raftstate.model.rows import new_defaults
from raftstate.model.rows.kv import HISTORY_PURGE_KEY
from raftstate.model.values import operations
from raftstate.state.envelope import Envelope
from raftstate.state.machine import Backup
from raftstate.state.new_defaults import in_effect
from raftstate.state.refusal import Refusal
from raftstate.state.store import Store

log = logging.getLogger("lictor.history")

ITEM_BYTES = 1024
BATCH_S = 0.5
SAVE_S = 5.0
STOP_S = 5.0
WARNING_INTERVAL_S = 60.0
_UNWRITTEN = "the history could not be written"


class DiskFull(NodeError):
    """The history has no space. That is no bug, so its jobs keep running, and fill the gap later."""


class _Reached(msgspec.Struct, frozen=True):
    """The state at an index."""

    index: int
    time_s: float
    purge_index: int
    gap_reason: str = ""
    """Set if the writes before it were not observed."""


_Item = Captured | _Reached


class Recorder:
    """See `raftstate.state.machine.Observer`."""

    def __init__(self, directory: Path, ring: KeyRing, settings: HistorySettings, store: Callable[[], Store]) -> None:
        self._store = store
        self._ring = ring
        self._writer = _Writer(directory, settings)
        self._queue = WriteQueue[_Item]("history", ITEM_BYTES)
        self._snapshot: _Reached | None = None
        """Until the next write. A snapshot made right after a restore covers more of the log than its index says."""
        self.settings = settings
        self.keeps_values = False

    @property
    def error(self) -> str:
        """Why the history cannot be written at present; empty if it can."""
        return self._writer.error

    def applied(self, store: Store, envelope: Envelope[Any], value: Any, refusal: Refusal | None, size: int) -> None:
        """See Observer.applied."""
        if self._snapshot is not None:
            self._queue.put(replace(self._snapshot, index=store.index - 1, time_s=store.clock_us / 1e6))
            self._snapshot = None
        try:
            write = capture(store, envelope, self.keeps_values)
        except Exception:  # an exception would stop every server at this write
            log.exception("history: the write at index %d cannot be recorded; please report this bug", store.index)
            self._skip("an internal error occurred")
            return
        if not (write.keys or write.others or write.trees or envelope.request_id.startswith(operations.PREFIX)):
            return
        if new_defaults.KEY in write.keys:
            self._read_choice()
        if HISTORY_PURGE_KEY in write.keys:
            self._queue.put(write)
        elif not self._queue.offer(write, size):
            self._skip("the disk was too slow")

    def replaced(self, index: int, backup: Backup | None) -> None:
        """See Observer.replaced."""
        self._read_choice()
        if backup is None:
            self._snapshot = self._reached("this server was not running, or ran an older release")
            self._queue.put(self._snapshot)
            return
        record = restore_record(index, backup)
        change = RowChange(SNAPSHOT, str(backup.index), RESTORED, detail=f"as of {record.details['SnapshotTime']}")
        envelope: Envelope[Any] = Envelope("", record.time, None, msgspec.json.encode(record.actor).decode())
        self._queue.put(Captured(index, envelope, False, {}, [change], ()))

    def _read_choice(self) -> None:
        names = in_effect(self._store()).value
        self.keeps_values = new_defaults.HISTORY_VALUES.name in names

    def _skip(self, reason: str) -> None:
        self._queue.pop_gap(_Reached)
        self._queue.put(self._reached(reason))

    def _reached(self, gap_reason: str = "") -> _Reached:
        store = self._store()
        row = store.kv.rows.get(HISTORY_PURGE_KEY)
        return _Reached(store.index, store.clock_us / 1e6, row.modify_index if row else 0, gap_reason)

    async def run(self) -> None:
        """Store the writes in batches. Runs forever."""
        warnings = LimitedLog(log, interval_s=WARNING_INTERVAL_S)
        for _ in rounds():
            await self._queue.wait(SAVE_S, BATCH_S)
            try:
                await self.use(Archive.evict)
            except DiskFull as error:
                warnings.warning("disk", f"history: writes are not recorded: {error}")

    async def close(self) -> None:
        """Store what is queued. If that fails, the next start replays the log."""
        with suppress(TimeoutError, NodeError):
            await asyncio.wait_for(self.use(Archive.save), STOP_S)

    async def use[T](self, function: Callable[[Archive], T]) -> T:
        """Store what is queued, then call a function in the archive's thread. Raises NodeError."""
        result = await self._queue.flush(self._writer.run, self._reached(), self._ring.to_bytes(), function)
        if isinstance(result, NodeError):
            raise result
        return result


class _Writer:
    """The part of the recorder that runs in the thread."""

    def __init__(self, directory: Path, settings: HistorySettings) -> None:
        self._directory = directory
        self._settings = settings
        self._archive: Archive | None = None
        self._ring = KeyRing(b"")
        """A copy, because the server's ring reads the state."""
        self._streams = Streams()
        self._pending: defaultdict[str, list[WriteRecord]] = defaultdict(list)
        self._lost: list[_Item] = []
        self._saved_at = time.monotonic()
        self._clock = ExpiryClock()
        self.error = ""

    def run[T](self, items: list[_Item], end: _Reached, keys: bytes, then: Callable[[Archive], T]) -> T | NodeError:
        """Store items, and call a function. After a failure, everything since the last save becomes a gap."""
        self._ring.keys = KeyRing(keys).keys
        try:
            archive = self._archive or Archive(self._directory, self._ring, self._settings)
            self._archive = archive
            self._store(archive, [*self._lost, *items, end])
            is_due = time.monotonic() >= self._saved_at + SAVE_S
            if is_due or self._lost or archive.manifest.sealed_by != self._ring.active_id:
                archive.expire(self._clock.now(archive.manifest, time.time(), time.monotonic()))
                archive.index_names()
                archive.save()
                self._saved_at = time.monotonic()
            self._lost = []
            self.error = ""
            return then(archive)
        except Exception as error:  # noqa: BLE001 - even a bug must leave a gap, and not hide writes
            self._archive = None
            self._pending.clear()
            self._lost = [*_purges_among([*self._lost, *items]), replace(end, gap_reason=_UNWRITTEN)]
            self.error = f"the history in {self._directory} cannot be used: {error}"
            return DiskFull(f"{self.error}; free some disk space") if is_disk_full(error) else NodeError(self.error)

    def _store(self, archive: Archive, items: list[_Item]) -> None:
        manifest = archive.manifest
        last = None
        for item in items:
            if item.index <= manifest.index:  # the log is being replayed
                continue
            if isinstance(item, _Reached):
                self._flush(archive, last)
                _reach(archive, item)
                continue
            last = item
            for record in records_of(item):
                self._pending[self._streams.choose(record)].append(record)
                if record.has_next_part:
                    self._flush(archive, None)
                    archive.evict()
            if HISTORY_PURGE_KEY in item.keys and (row := item.keys[HISTORY_PURGE_KEY][1]) is not None:
                self._flush(archive, item)
                purge.apply_purge(archive, row, self._ring)
        self._flush(archive, last)

    def _flush(self, archive: Archive, last: Captured | None) -> None:
        while self._pending:
            archive.append(*self._pending.popitem())
        if last is not None:
            archive.advance(last.index, seconds_of(last.envelope.at))


def _purges_among(items: list[_Item]) -> Iterator[_Item]:
    """Yield what must be repeated after a failure. A purge that is skipped would cost the whole history."""
    purge_index = 0
    for item in items:
        if isinstance(item, _Reached):
            if item.gap_reason and item.purge_index > purge_index:  # it may report a purge that was not observed
                purge_index = item.purge_index
                yield item
        elif HISTORY_PURGE_KEY in item.keys:
            purge_index = item.index
            yield _Reached(item.index - 1, seconds_of(item.envelope.at), 0, _UNWRITTEN)
            yield item


def _reach(archive: Archive, state: _Reached) -> None:
    if not state.gap_reason or state.index <= archive.manifest.index:
        archive.advance(state.index, state.time_s)
        return
    has_missed_purge = state.purge_index > archive.manifest.index
    archive.skip_to(state.index, state.time_s, state.gap_reason)
    if has_missed_purge:
        archive.discard(state.purge_index)
