"""Progress messages for a command that may take long. They go to stderr, and a quick command prints none."""

import threading
import time
from typing import Self

from cli.terminal.output import note

# The time before the first message, and between messages.
DELAY_S = 2.0
INTERVAL_S = 5.0


class Progress:
    """A context manager that periodically prints ``step``, which the command updates, and the elapsed time."""

    def __init__(self, step: str) -> None:
        self.step = step
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._report, name="progress", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._done.set()
        self._thread.join()

    def _report(self) -> None:
        started = time.monotonic()
        wait_s = DELAY_S
        while not self._done.wait(wait_s):
            note(f"{self.step} ({time.monotonic() - started:.0f} s)")
            wait_s = INTERVAL_S
