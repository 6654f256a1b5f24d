"""Collects a proxy's log lines for its agent, which serves them to ``lictor logs``."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import override

from raftstate.model.proxy.sidecar import LOG_CHARS_MAX, LOG_LINES_MAX, LogLine

printed = logging.getLogger("lictor.proxy.printed")
"""For lines that have already been printed, such as a worker's: they go only to the backlog."""
printed.propagate = False
printed.addHandler(logging.NullHandler())


class LogBacklog(logging.Handler):
    """The lines that have not been forwarded yet, from any thread. When it is full, the oldest are dropped."""

    def __init__(self) -> None:
        super().__init__()
        self._lines: deque[LogLine] = deque(maxlen=LOG_LINES_MAX)
        self._notify: Callable[[], object] = lambda: None

    def install(self) -> None:
        """Collect everything that this process logs."""
        logging.getLogger().addHandler(self)
        printed.addHandler(self)

    def on_pending(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` in the current event loop whenever the backlog stops being empty."""
        self._notify = partial(asyncio.get_running_loop().call_soon_threadsafe, callback)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        """Add a line. For an exception, only its type is included."""
        try:
            text = record.getMessage()
        except Exception:  # noqa: BLE001 - a mistake in a log call must not crash its caller
            return
        if record.exc_info and record.exc_info[0] is not None:
            text += f" ({record.exc_info[0].__name__})"
        text = text[:LOG_CHARS_MAX].encode(errors="replace").decode()
        self._lines.append(LogLine(record.created, record.levelno, text))
        if len(self._lines) == 1:
            with suppress(RuntimeError):  # the loop is closed
                self._notify()

    def drain(self) -> tuple[LogLine, ...]:
        """Remove and return all lines."""
        return tuple(self._lines.popleft() for _ in range(len(self._lines)))
