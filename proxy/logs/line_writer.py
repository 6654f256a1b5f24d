"""Writer of lines for people, such as logs: to a file, a pipe or a daemon, by a thread.

What serves neither waits for such lines nor ends with them, whatever is wrong with the place: a full disk, a pipe
that nobody reads, a folder that is gone. Lines that cannot be written are dropped and counted. When the place takes
lines again, it is told how many are missing.
"""

from __future__ import annotations

import logging
import os
import select
import threading
from collections.abc import Callable
from typing import Protocol

from raftstate.metrics import Counter, counter

log = logging.getLogger("lictor.log")

HELD_BYTES_MAX = 1024 * 1024
"""Lines that wait for one place."""
RETRY_S = 5.0
"""How often a place that has failed is tried while there are no new lines."""
FLUSH_S = 1.0
"""How long the last lines may take at the end."""

DROPPED = counter(
    "lictor_log_lines_dropped_total",
    "Lines of logs and output that were dropped because they could not be written, by where they were to go.",
    "to",
)


def dropped_lines() -> list[tuple[tuple[tuple[str, str], ...], float]]:
    """Return what :data:`DROPPED` has counted, with its labels by name."""
    return [((("to", place),), count.value) for (place,), count in DROPPED.series()]


class Place(Protocol):
    """Where lines go."""

    name: str
    """What people call it."""

    def write(self, lines: memoryview) -> int:
        """Write some bytes of whole lines; return how many. May block. Raises OSError."""

    def close(self) -> None:
        """Release what it holds."""


class Descriptor:
    """An open file, pipe or terminal of this process, which stays open."""

    def __init__(self, name: str, descriptor: int) -> None:
        self.name, self._descriptor = name, descriptor

    def write(self, lines: memoryview) -> int:
        """As :meth:`Place.write`."""
        return write_some(self._descriptor, lines)

    def close(self) -> None:
        """Do nothing."""


def write_some(descriptor: int, data: memoryview) -> int:
    """Write to a descriptor, also to one that another of its owners has made non-blocking. Raises OSError."""
    while True:
        try:
            return os.write(descriptor, data)
        except BlockingIOError:
            poll = select.poll()
            poll.register(descriptor, select.POLLOUT)
            poll.poll()


class LineWriter:
    """The queue of one place, and the thread that empties it."""

    def __init__(
        self,
        place: Place,
        *,
        gather_s: float = 0.0,
        held_bytes_max: int = HELD_BYTES_MAX,
        dropped: Counter | None = None,
    ) -> None:
        """``gather_s``: how long to gather lines that are then written at once."""
        self.place = place
        self.notice: Callable[[str], bytes] | None = None
        """Makes a line about missing lines, in the form of the others. None: the log has it instead."""
        self._gather_s, self._held_bytes_max = gather_s, held_bytes_max
        self._dropped = dropped or DROPPED.labels(place.name)
        self._changed = threading.Condition()
        """Guards what follows."""
        self._lines: list[bytes] = []
        self._held = 0
        """Bytes that wait or are being written."""
        self._thread: threading.Thread | None = None
        self._idle = self._hurried = self._closed = False
        self._missing = 0
        """Lines that were dropped since the place was last told."""
        self._why = ""
        self._broken = False
        """Whether the last attempt failed."""

    @property
    def dropped(self) -> int:
        """How many lines were dropped."""
        return int(self._dropped.value)

    def put(self, lines: bytes) -> None:
        """Queue whole lines. Never waits for the place, and never raises."""
        with self._changed:
            if self._closed or self._held > self._held_bytes_max:
                self._drop(lines.count(b"\n"), "they were not taken fast enough")
                return
            if self._thread is None and not self._start():
                self._drop(lines.count(b"\n"), "no thread could be started")
                return
            self._lines.append(lines)
            self._held += len(lines)
            if self._idle:
                self._idle = False
                self._changed.notify_all()

    def flush(self, timeout_s: float = FLUSH_S) -> None:
        """Wait until all lines are written or dropped, for so long at most."""
        with self._changed:
            self._hurried = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._held, timeout_s)
            self._hurried = False

    def close(self) -> None:
        """Write the queued lines and close the place, which is left to the thread if it blocks. Idempotent."""
        with self._changed:
            was_closed, self._closed = self._closed, True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join(FLUSH_S)
        elif not was_closed:
            self.place.close()

    def _start(self) -> bool:
        thread = threading.Thread(target=self._run, name="lines", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return False
        self._thread = thread
        return True

    def _drop(self, count: int, why: str) -> None:
        with self._changed:
            self._dropped.add(count)
            self._missing += count
            self._why = why

    # The thread

    def _run(self) -> None:
        while (lines := self._next()) is not None:
            # Without lines the place is tried with the notice alone.
            for each in lines or [b""]:
                self._write(each)
            with self._changed:
                self._held -= sum(map(len, lines))
                self._changed.notify_all()
        self.place.close()

    def _next(self) -> list[bytes] | None:
        """Wait for lines. Returns none when it is time to try a broken place, and None at the end."""
        with self._changed:
            self._idle = True
            retry_s = RETRY_S if self._missing and self.notice is not None else None
            self._changed.wait_for(lambda: self._lines or self._closed, retry_s)
            self._idle = False
            if self._gather_s:
                self._changed.wait_for(lambda: self._hurried or self._closed, self._gather_s)
            lines, self._lines = self._lines, []
            if not lines and self._closed:
                return None
        return [b"".join(lines)] if self._gather_s else lines

    def _write(self, lines: bytes) -> None:
        """Write lines, or drop those that are left at a failure."""
        missing = self._missing
        text = f"{missing} line{'' if missing == 1 else 's'} missing here: {self._why}" if missing else ""
        left = memoryview((self.notice(text) if missing and self.notice is not None else b"") + lines)
        try:
            left = left[self.place.write(left) :]
            while left:
                left = left[self.place.write(left) :]
        except OSError as error:
            self._fail(error.strerror or str(error), min(bytes(left).count(b"\n"), lines.count(b"\n")))
            return
        with self._changed:
            self._missing -= missing
        if missing and self.notice is None:
            log.warning("%s: %s", self.place.name, text)
        self._broken = False

    def _fail(self, why: str, count: int) -> None:
        self._drop(count, why)
        if not self._broken:
            self._broken = True
            log.warning("%s cannot be written: %s; until it can, its lines are dropped", self.place.name, why)
