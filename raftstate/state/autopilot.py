"""Autopilot settings: one row, or none while the defaults apply."""

from raftstate.model.rows.autopilot import SERVERS_MAX, THRESHOLD_S_MAX, TRAILING_LOGS_MAX, AutopilotConfig
from raftstate.state.commands import SetAutopilot
from raftstate.state.names import require_text
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, cas_matches
from raftstate.state.store import Store


def put(step: Step, command: SetAutopilot) -> bool:
    """Store the settings, subject to ``cas_index``."""
    old = step.store.autopilot.rows.get("")
    if not cas_matches(command.cas_index, old):
        return False
    config = command.config
    if not 1 <= config.max_trailing_logs <= TRAILING_LOGS_MAX:
        raise Refused(INVALID, f"MaxTrailingLogs must be from 1 to {TRAILING_LOGS_MAX}")
    if not 0 <= config.min_quorum <= SERVERS_MAX:
        raise Refused(INVALID, f"MinQuorum must be from 0 to {SERVERS_MAX}")
    for name, seconds in (
        ("LastContactThreshold", config.last_contact_threshold_s),
        ("ServerStabilizationTime", config.server_stabilization_time_s),
    ):
        if not 0 <= seconds <= THRESHOLD_S_MAX:
            raise Refused(INVALID, f"{name} must be from 0s to 24h")
    require_text(config.redundancy_zone_tag, "RedundancyZoneTag")
    require_text(config.upgrade_version_tag, "UpgradeVersionTag")
    step.put(step.store.autopilot, config, ("autopilot",))
    return True


def get(store: Store) -> ReadResult:
    """The current settings."""
    return store.result(store.autopilot.rows.get("", AutopilotConfig()), ("autopilot",))
