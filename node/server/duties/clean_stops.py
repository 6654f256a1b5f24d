"""An ephemeral host whose agent has stopped cleanly, and has not come back, is gone on purpose. Pure.

The agent does not leave when it stops, because it may only be restarting, and its services must then stay. The
leader notes the stop in the output of the node's ``serfHealth`` check, where the next leader finds it. A heartbeat
removes the note. If the node fails with the note, it is deregistered, as after ``lictor leave``.
"""

from collections.abc import Container, Iterable

from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH
from raftstate.state.hosts import ephemeral_host
from raftstate.state.store import Store

STOPPED_OUTPUT = "Agent stopped cleanly"
LATE_HEARTBEAT_S = 2.0
"""A heartbeat that reaches the leader this soon after a stop may have been sent before it."""


def leaves_after_stop(store: Store, node: str) -> bool:
    """Whether to note a node's clean stop. Deregistering a node with pods would delete their tokens."""
    if ephemeral_host(store, node) is None:
        return False
    return not any(token.pod and token.pod.node == node for token in store.tokens.rows.values())


def has_stopped(store: Store, node: str) -> bool:
    """Whether a node has the note."""
    check = store.checks.rows.get((node, SERF_HEALTH))
    return check is not None and check.output == STOPPED_OUTPUT


def departed(store: Store, failed: Iterable[str], servers: Container[str]) -> list[str]:
    """Return the failed nodes to deregister.

    A server stays while Raft counts on it. So does a node with a session that has survived the agent's failure.
    """
    unneeded = (node for node in failed if node not in servers and node not in store.sessions.by_node)
    stopped = (node for node in unneeded if has_stopped(store, node))
    return sorted(node for node in stopped if store.checks.rows[node, SERF_HEALTH].status == CRITICAL)
