"""The signals with which a user ends a command, and how a step that must not be cut short holds them back."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def handled_by(handler: Callable[[int], None]) -> Iterator[None]:
    """Call ``handler`` for each of `ENDING_SIGNALS`, unless it is ignored, as SIGHUP is under ``nohup``.

    A child process does not inherit a handler, as it would ``SIG_IGN`` or a mask. Call it in the main thread.
    """
    numbers = [number for number in ENDING_SIGNALS if signal.getsignal(number) not in (signal.SIG_IGN, None)]
    previous = {number: signal.signal(number, lambda number, _: handler(number)) for number in numbers}
    try:
        yield
    finally:
        for number, action in previous.items():
            signal.signal(number, action)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Let the first of `ENDING_SIGNALS` take effect only after a short step."""
    if threading.current_thread() is not threading.main_thread():
        yield  # Python interrupts only the main thread
        return
    received: list[int] = []
    try:
        with handled_by(received.append):
            yield
    finally:
        if received:
            signal.raise_signal(received[0])
