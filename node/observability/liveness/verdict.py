"""The rule that decides whether a node is alive. Pure.

The leader fails a node whose heartbeats have stopped, and stores that in its ``serfHealth`` check. Without contact to
a leader, those checks prove nothing. A node then knows only itself, and what it finds when it probes the servers.
"""

from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec

from node.backend.protocol.consensus_rpcs import ProbedServer, ServerState
from raftstate.model.rows.catalog import SERF_HEALTH, Check, is_agent_down
from raftstate.model.values.wording import join_names


class NodeState(StrEnum):
    """What is known about a node's agent."""

    ALIVE = "alive"
    FAILED = "failed"
    UNKNOWN = "unknown"


def failed_nodes(checks: Iterable[Check]) -> frozenset[str]:
    """Return the nodes that the leader has failed, or still awaits after a rebuild."""
    return frozenset(check.node for check in checks if check.check_id == SERF_HEALTH and is_agent_down(check))


def servers_down(down: Sequence[str], total: int, observer: str = "") -> str:
    """Describe a lost quorum. ``observer``: the node that says so, if it cannot rule out a partition."""
    text = f"{len(down)} of {total} servers are down: {', '.join(down)}"
    return f"{text}, or {observer} is cut off from them" if observer else text


class Verdict(msgspec.Struct, frozen=True):
    """One node's knowledge of the others."""

    observer: str
    failed: frozenset[str] = frozenset()
    """See `failed_nodes`."""
    no_leader: str = ""
    """Why the observer's requests reach no leader; empty if they do."""
    probes: Sequence[ProbedServer] = ()

    def state_of(self, node: str) -> NodeState:
        """Return the state of a node that runs an agent."""
        if not self.no_leader:
            return NodeState.FAILED if node in self.failed else NodeState.ALIVE
        if node == self.observer:
            return NodeState.ALIVE
        probe = next((probe for probe in self.probes if probe.node == node), None)
        if probe is None:
            return NodeState.UNKNOWN
        if probe.state is not ServerState.UNREACHABLE:
            return NodeState.ALIVE
        return NodeState.FAILED if probe.is_port_closed else NodeState.UNKNOWN

    @property
    def outage(self) -> str:
        """Why the observer has no leader, in one sentence; empty if it has one."""
        if not self.no_leader:
            return ""
        others = [probe for probe in self.probes if probe.node != self.observer]
        if refused := [probe for probe in others if probe.objection]:
            return f"{self.observer} does not follow {refused[0].node}, whose cluster {refused[0].objection}"
        if led := [probe.node for probe in others if probe.state is ServerState.HAS_LEADER]:
            return f"{self.observer} is cut off: the cluster has a leader according to {join_names(led)}"
        total = len(self.probes)
        closed = [probe.node for probe in others if self.state_of(probe.node) is NodeState.FAILED]
        if closed and 2 * len(closed) >= total:
            return servers_down(closed, total)
        missing = [probe.node for probe in others if self.state_of(probe.node) is not NodeState.ALIVE]
        if missing and 2 * len(missing) >= total:
            return servers_down(missing, total, self.observer)
        return self.no_leader
