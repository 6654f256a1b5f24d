"""Hosts and servers that do not belong together; see `node.backend.protocol.lineage`."""

from __future__ import annotations

from collections.abc import Iterator

from node.observability.diagnosis.catalog import cluster as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule


@rule
def refused_servers(evidence: Evidence) -> Iterator[Finding]:
    """This node reaches servers with a leader, but does not follow them."""
    if refused := [server for server in evidence.probed_servers if server.objection]:
        names = [server.node for server in refused]
        yield codes.NODE_REFUSES_CLUSTER(node=evidence.node, servers=names, objection=refused[0].objection)


@rule
def refusing_hosts(evidence: Evidence) -> Iterator[Finding]:
    """Hosts reach this cluster, but do not follow it."""
    if nodes := evidence.actions.refusing_nodes:
        yield codes.HOSTS_REFUSE_CLUSTER(nodes=list(nodes))
