"""``Stats`` in ``/v1/agent/self``, which ``lictor info`` prints: string values under Consul's names."""

import os
import platform
import sys
import time
from collections.abc import Mapping
from typing import Any

from node.api.http.requests.context import Context
from node.backend.protocol.operator_rpcs import RaftStatus
from node.version import CONSUL_VERSION
from raftstate.model.wire import to_json

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Go's names for CPU architectures."""


def stats_of(
    ctx: Context, leader: str, raft: RaftStatus | None, servers: int, datacenters: int
) -> dict[str, dict[str, str]]:
    """Return statistics by section. ``raft`` is the server's Raft status; None on a client or if unavailable."""
    agent = ctx.agent
    stats = {
        "agent": {
            "check_monitors": str(len(agent.local.checks)),
            "checks": str(len(agent.local.checks)),
            "services": str(len(agent.local.services)),
            "unsynced": str(agent.sync.pending),
        },
        "build": {"prerelease": "", "revision": "lictor", "version": CONSUL_VERSION, "version_metadata": ""},
        "consul": {
            "acl": "disabled" if ctx.access is None else "enabled",
            "leader_addr": leader,
            "server": "true" if agent.options.is_server else "false",
        },
        "runtime": {
            "arch": _ARCHITECTURES.get(platform.machine(), platform.machine()),
            "cpu_count": str(os.cpu_count() or 1),
            "os": sys.platform,
            "uptime_s": str(int(time.time() - agent.started_at)),
        },
    }
    if not agent.options.is_server:
        stats["consul"]["known_servers"] = str(servers)
        return stats
    stats["consul"]["known_datacenters"] = str(datacenters)
    if raft is not None:
        stats["raft"] = raft_stats(raft)
        stats["consul"]["leader"] = "true" if stats["raft"]["state"] == "Leader" else "false"
    return stats


def raft_stats(status: Mapping[str, Any]) -> dict[str, str]:
    """Return the Raft statistics, plus aliases under Consul's names."""
    stats = {name: value if isinstance(value, str) else to_json(value).decode() for name, value in status.items()}
    members = status.get("members") or ()
    return stats | {
        "state": str(status.get("state", "")).capitalize(),
        "last_log_index": str(status.get("last_index", 0)),
        "last_snapshot_index": str(status.get("snapshot_index", 0)),
        "fsm_pending": str(max(status.get("commit_index", 0) - status.get("applied_index", 0), 0)),
        "num_peers": str(sum(1 for member in members if member["voter"] and member["id"] != status.get("id"))),
    }
