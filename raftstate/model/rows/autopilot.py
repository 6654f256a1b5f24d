"""Autopilot settings: dead server cleanup and server health."""

from collections.abc import Mapping
from typing import ClassVar

from raftstate.model.wire import Row

TRAILING_LOGS_MAX = 1_000_000_000
SERVERS_MAX = 99
THRESHOLD_S_MAX = 24 * 3600.0


class AutopilotConfig(Row, frozen=True):
    """The replicated autopilot configuration.

    Source: Consul's ``/v1/operator/autopilot/configuration``.
    """

    cleanup_dead_servers: bool = True
    """Whether a dead server is removed once it was replaced, or after ``liveness.remove_server_after``."""
    max_trailing_logs: int = 250
    """A server that lags the leader by more log entries than this is unhealthy."""
    min_quorum: int = 3
    """Cleanup never leaves fewer voters than this, so that a restarted server is still a member."""
    last_contact_threshold_s: float = 0.0
    """A server that has not responded to the leader for longer than this is unhealthy; 0 means the node TTL."""
    server_stabilization_time_s: float = 0.0
    """How long a new server must stay caught up before it becomes a voter."""
    redundancy_zone_tag: str = ""
    """This and the next two fields are for Consul Enterprise. As in its community edition, they are only stored."""
    disable_upgrade_migration: bool = False
    upgrade_version_tag: str = ""

    field_levels: ClassVar[Mapping[str, int]] = {
        "last_contact_threshold_s": 2,
        "server_stabilization_time_s": 2,
        "redundancy_zone_tag": 2,
        "disable_upgrade_migration": 2,
        "upgrade_version_tag": 2,
    }
