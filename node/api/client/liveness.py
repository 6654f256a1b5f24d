"""Asks the catalog whether a node is alive."""

from __future__ import annotations

from node.api.client.client import ApiClient
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH


def is_alive(api: ApiClient, node: str) -> bool:
    """Whether a node passes its liveness check. Raises UserFacingError."""
    checks = api.health.node_checks(node).fetch()
    return any(check["CheckID"] == SERF_HEALTH and check["Status"] == PASSING for check in checks)
