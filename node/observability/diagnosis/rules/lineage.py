"""Hosts and servers that do not belong together; see `node.backend.protocol.lineage`."""

from collections.abc import Iterator
from functools import partial

from node.backend.protocol.lineage import RefusalReason
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import cluster as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule


@rule
def refused_servers(evidence: Evidence) -> Iterator[Finding]:
    """This node reaches servers with a leader, but does not follow them."""
    if refused := [server for server in evidence.probed_servers if server.objection]:
        names = [server.node for server in refused]
        objection = refused[0].objection
        finding = partial(codes.NODE_REFUSES_CLUSTER, node=evidence.node, servers=names, objection=objection)
        if objection == RefusalReason.MOVED:
            yield finding(case=Case.MOVED, state="no cached answers")
        else:
            yield finding(state="its last state")


@rule
def refusing_hosts(evidence: Evidence) -> Iterator[Finding]:
    """Hosts reach this cluster, but do not follow it."""
    moved = evidence.actions.moved_nodes
    if others := [node for node in evidence.actions.refusing_nodes if node not in moved]:
        yield codes.HOSTS_REFUSE_CLUSTER(nodes=others, state="their last state")
    if moved:
        yield codes.HOSTS_REFUSE_CLUSTER(
            case=Case.MOVED, nodes=list(moved), state="no cached answers, because they come from another cluster"
        )
