"""Classifies the cause codes of problems. The CLI uses this module too, so it imports nothing from the agent."""

from __future__ import annotations

_CLUSTER_CAUSES = frozenset({"quorum", "server", "wan-join"})
_CLUSTER_PREFIXES = ("link-", "replication-", "peering-")


def is_cluster_cause(cause: str) -> bool:
    """Whether a problem concerns the servers, a link to another cluster, or replication."""
    return cause in _CLUSTER_CAUSES or cause.startswith(_CLUSTER_PREFIXES)
