"""Signals for a command that is a container's first process."""

import os
import signal


def stop_on_sigterm() -> None:
    """Let SIGTERM end this process even as PID 1, to which the kernel delivers only signals that have a handler."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(128 + number))
