"""Autopilot settings: dead server cleanup and server health."""

from __future__ import annotations

from raftstate.model.wire import Row


class AutopilotConfig(Row, frozen=True):
    """The part of Consul's autopilot configuration that Lictor acts on. It is replicated.

    Source: Consul's ``/v1/operator/autopilot/configuration``.
    """

    cleanup_dead_servers: bool = True
    """Whether a server is removed automatically after it has been dead for ``liveness.remove_server_after``."""
    max_trailing_logs: int = 250
    """A server that lags the leader by more log entries than this is unhealthy."""
    min_quorum: int = 3
    """Cleanup never leaves fewer voters than this, so that a restarted server is still a member."""
