"""Non-blocking standard output, standard error and logging for long-running processes."""

import io
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TextIO, override

from proxy.logs import journal
from proxy.logs.line_writer import Descriptor, LineWriter

_PRIORITIES = {
    logging.CRITICAL: journal.CRITICAL,
    logging.ERROR: journal.ERROR,
    logging.WARNING: journal.WARNING,
    logging.INFO: journal.INFO,
}


class LineStream(io.TextIOBase):
    """Standard output or error, written through a :class:`LineWriter`."""

    def __init__(self, writer: LineWriter, original: TextIO) -> None:
        self.writer = writer
        self._replaced_stream = original
        self._partial_line = ""
        """An incomplete line."""

    @property
    @override
    def encoding(self) -> str:  # type: ignore[override]
        """The encoding of the stream that this one replaces."""
        return self._replaced_stream.encoding or "utf-8"

    @override
    def fileno(self) -> int:
        """Return the descriptor, which child processes inherit."""
        return self._replaced_stream.fileno()

    @override
    def isatty(self) -> bool:
        """Whether the stream is a terminal."""
        return self._replaced_stream.isatty()

    @override
    def writable(self) -> bool:
        """Return True."""
        return True

    @override
    def write(self, text: str) -> int:
        """Queue the complete lines of a text."""
        lines, end, rest = (self._partial_line + text).rpartition("\n")
        self._partial_line = rest
        if end:
            self._put(lines + end)
        return len(text)

    @override
    def flush(self) -> None:
        """Queue an incomplete line, such as a prompt or a progress bar."""
        partial_line, self._partial_line = self._partial_line, ""
        if partial_line:
            self._put(partial_line)

    def _put(self, text: str) -> None:
        self.writer.put(text.encode(self.encoding, "backslashreplace"))


class LineHandler(logging.Handler):
    """Log handler that queues lines for a :class:`LineWriter`."""

    def __init__(self, writer: LineWriter) -> None:
        super().__init__()
        self.writer = writer
        writer.notice = self._notice

    @override
    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line."""
        try:
            line = self.line_of(record)
        except Exception:  # noqa: BLE001 - a mistake in a log call must not crash its caller
            self.handleError(record)
            return
        self.writer.put(line)

    def line_of(self, record: logging.LogRecord) -> bytes:
        """Format a record as a line."""
        return self.format(record).encode("utf-8", "backslashreplace") + b"\n"

    def _notice(self, text: str) -> bytes:
        return self.line_of(logging.LogRecord("lictor.log", logging.WARNING, __file__, 0, text, None, None))


class JournalHandler(LineHandler):
    """Gives each line its level as its priority in the journal."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        """Format a record."""
        return journal.with_priority(super().format(record), _PRIORITIES.get(record.levelno, journal.DEBUG))


def log_handler() -> logging.Handler:
    """Return the handler for lines on standard error."""
    stream = sys.stderr
    if not isinstance(stream, LineStream):
        return logging.StreamHandler(stream)
    return JournalHandler(stream.writer) if journal.is_journal() else LineHandler(stream.writer)


@contextmanager
def serving_output() -> Iterator[None]:
    """Within the block, printing and logging can neither block nor crash this process."""
    original_streams = sys.stdout, sys.stderr
    out, err = _descriptor(sys.stdout), _descriptor(sys.stderr)
    writers: list[LineWriter] = []
    try:
        if err is not None:
            writers.append(LineWriter(Descriptor("stderr", err)))
            sys.stderr = LineStream(writers[0], sys.stderr)
        if out is not None:
            # Streams with the same destination share a writer, to preserve their order.
            shared = err is not None and os.path.sameopenfile(out, err)
            writer = writers[0] if shared else LineWriter(Descriptor("stdout", out))
            writers.append(writer)
            sys.stdout = LineStream(writer, sys.stdout)
        yield
    finally:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        for writer in writers:
            writer.flush()
        sys.stdout, sys.stderr = original_streams


def _descriptor(stream: TextIO) -> int | None:
    """Return a stream's descriptor; None for an in-memory stream, as in tests."""
    with suppress(OSError):
        stream.flush()
    try:
        return stream.fileno()
    except OSError, ValueError:
        return None
