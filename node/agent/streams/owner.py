"""The process at the other end of a configuration stream."""

from __future__ import annotations

import time
from dataclasses import dataclass

ENVOY_PID = "of Envoy"
"""A placeholder for an Envoy's unknown process ID. Messages then read "pid of Envoy"."""


@dataclass(frozen=True, slots=True)
class StreamOwner:
    """The process that holds a sidecar's stream. It is named in the error when a second stream is rejected."""

    pid: str
    since: float
    """Unix time."""

    @property
    def is_envoy(self) -> bool:
        """Whether the process is an Envoy."""
        return self.pid == ENVOY_PID

    def __str__(self) -> str:
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.since))
        return f"pid {self.pid or 'unknown'}, since {timestamp}"
