"""Counts the connections with which an app in transparent mode leaves the mesh, by host and port.

A sidecar counts up to 256 destinations separately, and the rest together as ``(other destinations)``.
"""

import logging
import time
from collections.abc import Callable

import msgspec
from msgspec.structs import asdict

from proxy.logs.limited_log import BurstLog
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.model.proxy.observations import EGRESS_FAILED
from raftstate.model.proxy.transparent import BLOCK_REASONS, EGRESS_MAX, MESH_ONLY, EgressCounts
from raftstate.model.values.address import host_port

log = logging.getLogger("lictor.proxy.outbound")


class Counters(msgspec.Struct):
    """The mutable form of :class:`EgressCounts`."""

    connections: int = 0
    failed: int = 0
    blocked: int = 0
    active: int = 0
    last_connection: float = 0.0
    last_blocked: float = 0.0
    blocked_by: str = ""


class EgressTelemetry:
    """The counters of all destinations. Those beyond the limit share one."""

    def __init__(self) -> None:
        self._counters: dict[tuple[str, int], Counters] = {}
        self._log = BurstLog(log)
        self.failing = FailingTargets()
        """The destinations that accept no connections."""
        self.on_outcome: Callable[[str, int, bool], None] = lambda host, port, is_connected: None
        """Is told whether each attempt to leave the mesh has succeeded."""

    def _of(self, host: str, port: int) -> Counters:
        key = (host, port) if (host, port) in self._counters or len(self._counters) < EGRESS_MAX else ("", 0)
        return self._counters.setdefault(key, Counters())

    def opened(self, host: str, port: int) -> Counters:
        """Count a connection that is passed through. The caller decrements ``active`` when it ends."""
        counters = self._of(host, port)
        counters.connections += 1
        counters.active += 1
        counters.last_connection = time.time()
        return counters

    def connected(self, host: str, port: int, error: str = "") -> None:
        """Record that a connection was established, or why it was not."""
        target = host_port(host, port)
        self.on_outcome(host, port, not error)
        if error:
            self.failing.failed(target, target, EGRESS_FAILED, time.time(), error)
        else:
            self.failing.succeeded(target)

    def unreachable(self, host: str, port: int, error: str) -> None:
        """Count a connection that has failed before it was accepted."""
        counters = self.opened(host, port)
        counters.active -= 1
        counters.failed += 1
        self.connected(host, port, error)

    def blocked(self, host: str, port: int, reason: str) -> None:
        """Count and log a connection that is rejected or cut; ``reason`` is a key of ``BLOCK_REASONS``."""
        counters = self._of(host, port)
        counters.blocked += 1
        counters.last_blocked, counters.blocked_by = time.time(), reason
        if reason == MESH_ONLY:
            self.on_outcome(host, port, False)
        self._log.warning(f"blocked a connection to {host_port(host, port)}: {BLOCK_REASONS[reason]}")

    def report(self) -> tuple[EgressCounts, ...]:
        """Return the counts since the process started."""
        return tuple(EgressCounts(*key, **asdict(counters)) for key, counters in self._counters.items())
