"""Reloads an agent when its configuration files change (Consul's ``auto_reload_config``)."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.errors import UsageError

PERIOD_S = 1.0
State = frozenset[tuple[str, int, int, int]]


def state_of(files: Iterable[Path]) -> State:
    """Return a fingerprint of the files; empty if one is missing."""
    try:
        stats = [(str(file), file.stat()) for file in files]
    except (OSError, UsageError):
        return frozenset()
    return frozenset((name, item.st_ino, item.st_size, item.st_mtime_ns) for name, item in stats)


def signal_reload() -> bool:
    """Send SIGHUP to this process, but only once it has a handler: the default action would kill it."""
    if signal.getsignal(signal.SIGHUP) in (signal.SIG_DFL, None):
        return False
    os.kill(os.getpid(), signal.SIGHUP)
    return True


class Changes:
    """Decides when to reload: once per change, when the files have been stable for one period."""

    def __init__(self, state: State) -> None:
        self._reloaded = self._last = state

    def due(self, state: State) -> bool:
        """Whether the files should be reloaded; call `done` after reloading."""
        settled, self._last = state == self._last, state
        return settled and state != self._reloaded

    def done(self) -> None:
        self._reloaded = self._last


@contextmanager
def reloading(files: Callable[[], Iterable[Path]], *, wanted: bool) -> Iterator[None]:
    """Reload on changes while the agent runs, if ``wanted``."""
    if not wanted:
        yield
        return
    over, changes = threading.Event(), Changes(state_of(files()))

    def watch() -> None:
        while not over.wait(PERIOD_S):
            if changes.due(state_of(files())) and signal_reload():
                changes.done()

    thread = threading.Thread(target=watch, name="auto_reload_config", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
