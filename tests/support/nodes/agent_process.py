"""Starts one agent as a process, with any flags, of any release."""

import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from tests.support.promises import PATIENCE_S

LICTOR = (sys.executable, "-P", "-m", "cli")


class AgentProcess:
    """``lictor agent``, whose output is appended to a log. As a context manager, it stops the agent on exit."""

    def __init__(self, log: Path, *flags: str, program: Sequence[str] = LICTOR, **options: Any) -> None:
        """``options`` are those of `subprocess.Popen`."""
        self.log = log
        with log.open("ab") as output:
            self.process = subprocess.Popen([*program, "agent", *flags], stdout=output, stderr=output, **options)

    def end(self, number: signal.Signals = signal.SIGTERM, timeout_s: float = 30) -> None:
        """Stop the process and wait for it to exit. If it does not, kill it and fail."""
        self.process.send_signal(number)
        try:
            self.process.wait(timeout_s)
        finally:
            self.process.kill()
            self.process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.end(timeout_s=PATIENCE_S)
