"""The rules for Raft's progress."""

from __future__ import annotations

from collections.abc import Iterator

from node.backend.protocol.consensus_rpcs import Consensus
from node.observability.diagnosis.catalog import cluster as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import duration, one_line, rule

UNCOMMITTED_S_MAX = 4.0


def cannot_commit(consensus: Consensus) -> bool:
    """Whether the leader has failed to commit an entry for longer than a slow disk explains."""
    return consensus.uncommitted_seconds > UNCOMMITTED_S_MAX


@rule
def commits(evidence: Evidence) -> Iterator[Finding]:
    """A leader that cannot commit."""
    consensus = evidence.consensus
    if cannot_commit(consensus):
        yield codes.LEADER_CANNOT_COMMIT(
            node=consensus.leader,
            duration=duration(consensus.uncommitted_seconds),
            servers=list(consensus.waiting_for),
        )


@rule
def lagging_servers(evidence: Evidence) -> Iterator[Finding]:
    """Voters that respond to the leader, but stay behind. Catching up is normal for a new server."""
    for server in evidence.consensus.lagging:
        if server.node not in evidence.servers.non_voters:
            yield codes.SERVER_BEHIND(node=server.node, entries=server.entries, duration=duration(server.seconds))


@rule
def repaired_servers(evidence: Evidence) -> Iterator[Finding]:
    """Servers that have replaced their damaged data within the last day."""
    voters = evidence.servers.names - evidence.servers.non_voters
    for repair in evidence.consensus.repairs:
        yield codes.SERVER_REPAIRED(
            node=repair.node,
            age=duration(max(0.0, evidence.now - repair.time)),
            progress="has copied" if repair.node in voters else "is copying",
            damage=one_line(repair.damage),
        )


@rule
def stray_servers(evidence: Evidence) -> Iterator[Finding]:
    """Servers that have split off into another cluster."""
    for server in evidence.consensus.strays:
        code = codes.TWO_LEADERS if server.is_leader else codes.SERVER_IN_OTHER_CLUSTER
        yield code(node=server.node, address=server.address, leader=evidence.consensus.leader)


@rule
def disconnected_followers(evidence: Evidence) -> Iterator[Finding]:
    """Followers that could not elect one another."""
    for path in evidence.consensus.blocked:
        yield codes.SERVERS_DISCONNECTED(node=path.node, other=path.peer, address=path.address)
