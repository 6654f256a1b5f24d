"""Writes the records of a chain in a thread. What does not fit into the queue, or fails, becomes a gap."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from node.backend.protocol.audit_log_rpcs import GAP, Record
from node.observability.audit_log.chain import Chain, View, marker
from node.observability.write_queue import WriteQueue
from proxy.logs.line_writer import DROPPED
from proxy.net.jobs import rounds

log = logging.getLogger("lictor.audit_log")

ITEM_BYTES = 512
BATCH_S = 0.2
"""Each hand-over to the thread costs as much CPU time as a hundred records."""
SYNC_S = 1.0
IDLE_S = 10.0
STALLED_S = 10.0
STOP_S = 5.0
SNAPSHOT = "the server caught up from a snapshot"
TOO_SLOW = "the records could not be written fast enough"


class Skipped(msgspec.Struct):
    """Stands for records that will never be written."""

    reason: str
    last_index: int = 0
    """0 for events, which get their numbers only when they are written."""
    count: int = 0


class Writer:
    """Renders and writes the items of one chain in a thread."""

    def __init__(
        self, chain: Chain, render: Callable[[Any, int], Record | None], applied_index: Callable[[], int] = int
    ) -> None:
        """``render`` gets an item and the last index that is accounted for. Events have no ``applied_index``."""
        self.chain = chain
        self._render = render
        self._applied_index = applied_index
        self._queue = WriteQueue[Any]("audit-log", ITEM_BYTES)
        self._busy_since = math.inf
        self._synced_at = -math.inf
        self._lost: Skipped | None = None
        """What failed to be written, until its gap has been."""
        self._error = ""
        self._dropped = DROPPED.labels("audit log")

    @property
    def error(self) -> str:
        """Why records are not being written; empty if they are."""
        return self._error or (
            "the disk is not responding" if time.monotonic() - self._busy_since > STALLED_S else ""
        )

    def put(self, item: Any, size: int = 0) -> None:
        """Queue an item."""
        if self._queue.offer(item, size):
            return
        gap = self._queue.pop_gap(Skipped) or Skipped(TOO_SLOW)
        gap.last_index = self._applied_index()
        gap.count += 1
        self._queue.put(gap)
        self._dropped.add(1)

    async def run(self) -> None:
        """Write in batches. Runs forever."""
        for _ in rounds():
            self._busy_since = time.monotonic()
            await self._in_thread(lambda: None)
            self._busy_since = math.inf
            await self._queue.wait(SYNC_S if self._error or not self.chain.is_synced else IDLE_S, BATCH_S)

    async def view(self) -> View:
        """Write what is queued, and return the lines. Raises OSError."""
        view: View = await self._in_thread(self.chain.view)
        return view

    async def save(self) -> None:
        """Write what is queued, and sync it. Raises OSError."""

        def sync() -> None:
            if self._error:
                raise OSError(f"the audit log cannot be written: {self._error}")
            self.chain.sync()

        await self._in_thread(sync)

    async def close(self) -> None:
        """Write what is queued, and close the chain."""

        def finish() -> None:
            with suppress(OSError):  # the next start replays the log, or records a gap
                self.chain.sync()
            self.chain.close()

        with suppress(TimeoutError):
            await asyncio.wait_for(self._in_thread(finish), STOP_S)

    def _in_thread(self, then: Callable[[], Any]) -> asyncio.Future[Any]:
        """Write the queued items, even if the caller is cancelled, and then call a function."""
        applied_index = self._applied_index()

        def work(items: list[Any]) -> Any:
            self._write(items, applied_index)
            return then()

        return self._queue.flush(work)

    def _write(self, items: list[Any], applied_index: int) -> None:
        chain = self.chain
        lost = self._lost
        records = None
        try:
            chain.open()
            records, first_index, index = self._records([lost, *items] if lost else items)
            chain.append(records, first_index, max(index, applied_index))
        except Exception as error:  # noqa: BLE001 - even a bug must leave a gap, and not end the log
            count = sum(type(item) is not Skipped for item in items)
            count = count if records is None else sum(record.type != GAP for record in records)
            self._dropped.add(count)
            count += sum(item.count for item in (lost, *items) if type(item) is Skipped)
            self._lost = Skipped(self._fail(error), applied_index, count)
            return
        self._lost = None
        try:
            if not chain.is_synced and (self._error or time.monotonic() >= self._synced_at + SYNC_S):
                chain.sync()
                self._synced_at = time.monotonic()
        except OSError as error:
            self._fail(error)
        else:
            self._error = ""

    def _records(self, items: list[Any]) -> tuple[list[Record], int, int]:
        """Return the records of items, the index after which they begin, and the last index."""
        records = []
        render = self._render
        first_index = self.chain.position.index
        index = first_index
        for item in items:
            if type(item) is not Skipped:
                if (record := render(item, index)) is not None:
                    records.append(record)
                    index = record.index
            elif (last_index := item.last_index or index + item.count) <= index:
                continue
            elif self.chain.is_new and not records and item.reason == SNAPSHOT:
                first_index = last_index
                index = last_index  # the log begins here
            else:
                gap = marker(last_index, GAP, item.reason)
                gap.first_index = index + 1
                gap.omitted = item.count
                index = last_index
                records.append(gap)
        return records, first_index, index

    def _fail(self, error: Exception) -> str:
        reason = f"internal error ({type(error).__name__})"
        if isinstance(error, OSError):
            reason = f"{error.strerror}: {error.filename}" if error.filename else error.strerror or str(error)
        if not self._error:
            log.error("the audit log cannot be written: %s; records are dropped until it recovers", reason)
        self._error = reason
        return reason
