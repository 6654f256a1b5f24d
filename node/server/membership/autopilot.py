"""Autopilot: server health in Consul's format, and which failed servers may be removed. Pure."""

import math
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Any

from node.backend.protocol.operator_rpcs import AutopilotHealth, AutopilotServer, AutopilotSettings
from node.config.settings import Liveness
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.values.durations import format_duration
lazy from raftstate.replica.types import RaftStatus

DEFAULTS = AutopilotConfig()
REPLACED_AFTER_S = 10.0
"""How long one of an even number of voters must be dead to be removed. A restart takes less."""
PAIR_AFTER_S = 600.0
"""How long two of an odd number of voters must be dead to be removed. A reboot takes less."""


def settings_response(config: AutopilotConfig, liveness: Liveness) -> AutopilotSettings:
    """Return Consul's ``/v1/operator/autopilot/configuration``, plus the delay before removing dead servers."""
    return {
        "CleanupDeadServers": config.cleanup_dead_servers,
        "LastContactThreshold": format_duration(config.last_contact_threshold_s or liveness.node_ttl_s),
        "MaxTrailingLogs": config.max_trailing_logs,
        "MinQuorum": config.min_quorum,
        "ServerStabilizationTime": format_duration(config.server_stabilization_time_s),
        "RedundancyZoneTag": config.redundancy_zone_tag,
        "DisableUpgradeMigration": config.disable_upgrade_migration,
        "UpgradeVersionTag": config.upgrade_version_tag,
        "RemoveServerAfter": format_duration(liveness.remove_server_after_s),
        "CreateIndex": config.create_index,
        "ModifyIndex": config.modify_index,
    }


def health(
    status: RaftStatus,
    alive: Callable[[str], bool],
    since: Mapping[str, str],
    *,
    version: Callable[[str], str],
    config: AutopilotConfig = DEFAULTS,
    last_contact_max_s: float = Liveness().node_ttl_s,
    names: Mapping[str, str] = MappingProxyType({}),
    stalled: Collection[str] = (),
) -> AutopilotHealth:
    """Return Consul's ``/v1/operator/autopilot/health`` from the leader's status.

    `alive` reports whether a node's heartbeats arrive and `version` returns its version. `names` has the servers'
    node names by id, and `since` when each server's health last changed. A server is healthy if it follows the leader
    of this term, over a working connection, and has responded within the configured threshold, which defaults to
    `last_contact_max_s`. The `stalled` servers have long lacked a committed entry, and are not healthy.
    """
    last_contact_max_s = config.last_contact_threshold_s or last_contact_max_s
    servers: list[AutopilotServer] = []
    healthy_voters = 0
    voters = 0
    for member in status.members:
        is_leader = member.id == status.leader
        name = names.get(member.id, member.id)
        lag = 0 if is_leader else status.lag.get(member.id, status.last_index)
        last_index = max(0, status.last_index - lag)
        last_contact_s = 0.0 if is_leader else status.last_contact_s.get(member.id, 0.0)
        in_contact = member.id not in status.disconnected and last_contact_s <= last_contact_max_s
        healthy = is_leader or (alive(name) and in_contact and last_index > 0 and lag <= config.max_trailing_logs)
        healthy = healthy and member.id not in stalled
        voters += member.voter
        healthy_voters += member.voter and healthy
        servers.append(
            {
                "ID": member.id,
                "Name": name,
                "Address": member.address,
                "SerfStatus": "alive" if is_leader or alive(name) else "failed",
                "Version": version(name),
                "Leader": is_leader,
                "LastContact": "0s" if is_leader else f"{int(last_contact_s * 1000)}ms",
                "LastTerm": status.term if last_index else 0,  # unknown until it has responded to this leader
                "LastIndex": last_index,
                "Healthy": healthy,
                "Voter": member.voter,
                "StableSince": since.get(member.id, ""),
            }
        )
    tolerance = max(0, healthy_voters - (voters // 2 + 1))
    return {
        "Healthy": all(server["Healthy"] for server in servers),
        "FailureTolerance": tolerance,
        "Servers": servers,
    }


def state(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return Consul's ``/v1/operator/autopilot/state`` from its health report."""
    servers = {}
    for row in report["Servers"]:
        fields = {key: value for key, value in row.items() if key not in ("SerfStatus", "Leader", "Voter")}
        servers[row["ID"]] = {
            **fields,
            "NodeStatus": row["SerfStatus"],
            "ReadReplica": False,
            "Status": _raft_status(row),
            "Meta": {},
            "NodeType": "voter",
        }
    return {
        "Healthy": report["Healthy"],
        "FailureTolerance": report["FailureTolerance"],
        "OptimisticFailureTolerance": report["FailureTolerance"],
        "Servers": servers,
        "Leader": next((row["ID"] for row in report["Servers"] if row["Leader"]), ""),
        "Voters": [row["ID"] for row in report["Servers"] if row["Voter"]],
    }


def removable(
    status: RaftStatus, dead_for_s: Mapping[str, float], *, after_s: float, config: AutopilotConfig = DEFAULTS
) -> str | None:
    """Return one server to remove from the membership, or None.

    Servers are removed one at a time, after being dead for `after_s`, or sooner if they are `_surplus`. Neither the
    leader nor a server that responds to it is removed. At least `min_quorum` voters must remain, and a majority of
    the remaining ones must be alive and replicating.
    """
    if not config.cleanup_dead_servers:
        return None

    def is_replicating(server: str) -> bool:
        return server == status.leader or status.lag.get(server, status.last_index) <= config.max_trailing_logs

    voters = [member for member in status.members if member.voter]
    surplus = _surplus(status, dead_for_s, config.min_quorum)
    for member in sorted(status.members, key=lambda item: -dead_for_s.get(item.id, 0.0)):
        silent_s = min(dead_for_s.get(member.id, 0.0), status.last_contact_s.get(member.id, math.inf))
        if member.id == status.leader or (silent_s < after_s and member.id not in surplus):
            continue
        remaining = [voter for voter in voters if voter.id != member.id]
        healthy = [item for item in remaining if item.id not in dead_for_s and is_replicating(item.id)]
        if member.voter and (len(remaining) < config.min_quorum or len(healthy) <= len(remaining) // 2):
            continue
        return member.id
    return None


def _surplus(status: RaftStatus, dead_for_s: Mapping[str, float], min_quorum: int) -> list[str]:
    """Return the dead voters, if the cluster would tolerate another failure without some of them.

    That takes one of an even number of voters, as after a replacement has joined, or two of an odd number. A voter
    that still responds to the leader is not dead, even if its agent sends no heartbeats.
    """
    voters = [member.id for member in status.members if member.voter]
    needed, after_s = (2, PAIR_AFTER_S) if len(voters) % 2 else (1, REPLACED_AFTER_S)
    dead = [id for id in voters if min(dead_for_s.get(id, 0.0), status.last_contact_s.get(id, 0.0)) >= after_s]
    return dead if len(dead) >= needed and len(voters) - needed >= min_quorum else []


def _raft_status(row: dict[str, Any]) -> str:
    if row["Leader"]:
        return "leader"
    return "voter" if row["Voter"] else "non-voter"
