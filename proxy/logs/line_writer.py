"""Writes log lines to a file, a pipe or a daemon from a background thread.

A serving process must never block or crash because of its logs, even with a full disk, an unread pipe or a deleted
directory. Lines that cannot be written are dropped and counted. When the sink recovers, a notice with the number of
missing lines is written to it.
"""

import logging
import os
import select
import threading
from collections.abc import Callable
from typing import Protocol

from raftstate.metrics import Counter, counter

log = logging.getLogger("lictor.log")

QUEUE_BYTES_MAX = 1024 * 1024
"""Maximum size of the queue for one sink."""
RETRY_S = 5.0
"""How often a failed sink is retried while there are no new lines."""
FLUSH_S = 1.0
"""How long to wait for the last lines at shutdown."""

DROPPED = counter(
    "lictor_log_lines_dropped_total",
    "Log and output lines dropped because they could not be written, by destination.",
    "to",
)


def dropped_lines() -> list[tuple[tuple[tuple[str, str], ...], float]]:
    """Return the samples of :data:`DROPPED`, with their labels."""
    return [((("to", sink),), count.value) for (sink,), count in DROPPED.series()]


class Sink(Protocol):
    """A destination for lines."""

    name: str
    """Its name in messages."""

    def write(self, lines: memoryview) -> int:
        """Write some of the data; return the number of bytes written. May block. Raises OSError."""

    def close(self) -> None:
        """Release its resources."""


class Descriptor:
    """A file, pipe or terminal that this process already has open, and that is never closed."""

    def __init__(self, name: str, descriptor: int) -> None:
        self.name, self._descriptor = name, descriptor

    def write(self, lines: memoryview) -> int:
        """As :meth:`Sink.write`."""
        return write_some(self._descriptor, lines)

    def close(self) -> None:
        """Do nothing."""


def write_some(descriptor: int, data: memoryview) -> int:
    """Write to a descriptor, even if another process has made it non-blocking. Raises OSError."""
    while True:
        try:
            return os.write(descriptor, data)
        except BlockingIOError:
            poll = select.poll()
            poll.register(descriptor, select.POLLOUT)
            poll.poll()


class LineWriter:
    """The queue for one sink, and the thread that drains it."""

    def __init__(
        self,
        sink: Sink,
        *,
        batch_delay_s: float = 0.0,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
        dropped: Counter | None = None,
    ) -> None:
        """``batch_delay_s``: how long to batch lines before writing them."""
        self.sink = sink
        self.notice: Callable[[str], bytes] | None = None
        """Formats the notice about missing lines like the other lines. If None, the notice is logged instead."""
        self._batch_delay_s, self._queue_bytes_max = batch_delay_s, queue_bytes_max
        self._dropped = dropped or DROPPED.labels(sink.name)
        self._changed = threading.Condition()
        """Guards the attributes below."""
        self._lines: list[bytes] = []
        self._buffered_bytes = 0
        """Bytes that are queued or being written."""
        self._thread: threading.Thread | None = None
        self._idle = self._flush_requested = self._closed = False
        self._missing = 0
        """Lines dropped since the last notice."""
        self._drop_reason = ""
        self._broken = False
        """Whether the last attempt failed."""

    @property
    def dropped(self) -> int:
        """How many lines were dropped."""
        return int(self._dropped.value)

    def put(self, lines: bytes) -> None:
        """Queue complete lines. Never blocks on the sink, and never raises."""
        with self._changed:
            if self._closed or self._buffered_bytes > self._queue_bytes_max:
                self._drop(lines.count(b"\n"), "they could not be written fast enough")
                return
            if self._thread is None and not self._start():
                self._drop(lines.count(b"\n"), "the writer thread could not be started")
                return
            self._lines.append(lines)
            self._buffered_bytes += len(lines)
            if self._idle:
                self._idle = False
                self._changed.notify_all()

    def flush(self, timeout_s: float = FLUSH_S) -> None:
        """Wait until all lines are written or dropped, or until the timeout."""
        with self._changed:
            self._flush_requested = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._buffered_bytes, timeout_s)
            self._flush_requested = False

    def close(self) -> None:
        """Write the queued lines and close the sink. If that blocks, it continues in the background. Idempotent."""
        with self._changed:
            was_closed, self._closed = self._closed, True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join(FLUSH_S)
        elif not was_closed:
            self.sink.close()

    def _start(self) -> bool:
        thread = threading.Thread(target=self._run, name="lines", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return False
        self._thread = thread
        return True

    def _drop(self, count: int, reason: str) -> None:
        with self._changed:
            self._dropped.add(count)
            self._missing += count
            self._drop_reason = reason

    # The thread

    def _run(self) -> None:
        while (lines := self._next()) is not None:
            # If there are no lines, retry the sink with only the notice.
            for line in lines or [b""]:
                self._write(line)
            with self._changed:
                self._buffered_bytes -= sum(map(len, lines))
                self._changed.notify_all()
        self.sink.close()

    def _next(self) -> list[bytes] | None:
        """Wait for lines. Returns no lines when it is time to retry a failed sink, and None at shutdown."""
        with self._changed:
            self._idle = True
            retry_s = RETRY_S if self._missing and self.notice is not None else None
            self._changed.wait_for(lambda: self._lines or self._closed, retry_s)
            self._idle = False
            if self._batch_delay_s:
                self._changed.wait_for(lambda: self._flush_requested or self._closed, self._batch_delay_s)
            lines, self._lines = self._lines, []
            if not lines and self._closed:
                return None
        return [b"".join(lines)] if self._batch_delay_s else lines

    def _write(self, lines: bytes) -> None:
        """Write lines; after a failure, drop the rest."""
        missing = self._missing
        text = f"{missing} line{'' if missing == 1 else 's'} missing here: {self._drop_reason}" if missing else ""
        remaining = memoryview((self.notice(text) if missing and self.notice is not None else b"") + lines)
        try:
            remaining = remaining[self.sink.write(remaining) :]
            while remaining:
                remaining = remaining[self.sink.write(remaining) :]
        except OSError as error:
            self._fail(error.strerror or str(error), min(bytes(remaining).count(b"\n"), lines.count(b"\n")))
            return
        with self._changed:
            self._missing -= missing
        if missing and self.notice is None:
            log.warning("%s: %s", self.sink.name, text)
        self._broken = False

    def _fail(self, reason: str, count: int) -> None:
        self._drop(count, reason)
        if not self._broken:
            self._broken = True
            log.warning("%s cannot be written: %s; its lines are dropped until it recovers", self.sink.name, reason)
