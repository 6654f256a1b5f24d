"""Asks the cluster whether a node is alive or ready, and whether it can spare a server."""

from node.api.client.client import ApiClient
from raftstate.model.rows.catalog import AWAITED_OUTPUT, PASSING, SERF_HEALTH
from raftstate.model.values.durations import parse_duration_s
lazy from node.api.client.results import Check

RECENT_CONTACT_S = 1.0
"""A server counts as healthy for some seconds after it has lost power, so it must also have just responded."""


def is_alive(api: ApiClient, node: str) -> bool:
    """Whether a node passes its liveness check. Raises UserFacingError."""
    return any(map(is_passing_liveness, api.health.node_checks(node).fetch()))


def is_passing_liveness(check: Check) -> bool:
    """Whether a check shows that its node is alive."""
    return check["CheckID"] == SERF_HEALTH and check["Status"] == PASSING and check.get("Output") != AWAITED_OUTPUT


def pending_step(api: ApiClient) -> str:
    """Return why the agent is not ready, or "". Raises UserFacingError."""
    return api.agent.pending_step().fetch(accepted=(429,))


def restart_obstacle(api: ApiClient, server: str) -> str:
    """Return why a rolling restart must not restart a server now; empty if it may. Raises UserFacingError.

    A cluster of one or two voters cannot spare any, so it only has to be complete.
    """
    rows = api.raft.health().fetch(accepted=(429,))["Servers"] or ()
    voters = [row for row in rows if row["Voter"]]
    others = [row for row in voters if row["Name"] != server]
    down = [
        row["Name"] for row in others if not row["Healthy"] or parse_duration_s(row["LastContact"]) > RECENT_CONTACT_S
    ]
    if not down or 2 * (len(others) - len(down)) > len(voters):
        return ""
    return f"a restart of {server} would lose the quorum without {', '.join(down)}"
