"""Virtual time. Install it before importing Lictor, whose modules keep a reference to the clock."""

import asyncio
import logging
import sys
import time
from types import SimpleNamespace

START = 1000.0
CLOCK = SimpleNamespace(now=START)


def install() -> None:
    assert "proxy.router.attempts" not in sys.modules, "Lictor already uses the real clock"
    time.monotonic = lambda: CLOCK.now
    logging.disable(logging.WARNING)


class Loop(asyncio.BaseEventLoop):
    """An event loop without I/O, which advances the clock instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self

    def select(self, timeout_s: float) -> None:
        CLOCK.now += timeout_s

    def _process_events(self, events: None) -> None:
        pass

    def _write_to_self(self) -> None:
        pass
