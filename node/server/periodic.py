"""The periodic tasks that every server runs until it stops."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
from collections.abc import Callable

from node.errors import NodeError
from node.federation.server import Federation
from node.peering.server import PeeringService
from node.server.agent_reports import REPORT_INTERVAL_S, AgentReports, TokenRequirement
from node.server.known_nodes import KnownNodes
from node.server.leader_duties import LeaderDuties
from node.server.node_certificates import NodeCertificates
from node.server.peers import PeerConnections
from node.tls.renewal import CertificateRenewal
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

PRECONNECT_INTERVAL_S = 1.0
GC_INTERVAL_S = 1800.0


async def send_heartbeats(record: Callable[[], None], interval_s: float) -> None:
    """Record the heartbeats of the server's own agent, which has no RPC connection to send them on."""
    while True:
        record()
        await asyncio.sleep(interval_s * random.uniform(0.8, 1.2))


async def keep_peers_connected(peers: PeerConnections, nodes: KnownNodes) -> None:
    """Keep a connection to each server, so that requests need no handshake after a change of leader."""
    while True:
        await peers.preconnect(nodes.other_servers())
        await asyncio.sleep(PRECONNECT_INTERVAL_S * random.uniform(0.8, 1.2))


async def track_rollouts(
    replica: Replica,
    duties: LeaderDuties,
    reports: AgentReports,
    certificates: NodeCertificates,
    renewal: CertificateRenewal,
    federation: Federation,
    peering: PeeringService,
    tokens_required: TokenRequirement | None,
) -> None:
    """Report the progress of cluster-wide changes; on the leader, complete those that all nodes have applied."""
    now = asyncio.get_running_loop().time
    while True:
        await asyncio.sleep(REPORT_INTERVAL_S)
        try:
            await certificates.share_key()
            renewal.announce(certificates.trust())
            if duties.leading:
                servers = [member.id for member in replica.members()]
                clusters = [f"datacenter {name}" for name in federation.without_node_ca()]
                clusters += [f"peer {name}" for name in peering.without_node_ca()]
                await certificates.advance_rotation(reports.without_trust, servers, now(), clusters)
                if tokens_required is not None:
                    await tokens_required.update(reports.without_tokens, servers, now())
        except (NodeError, RaftError, OSError) as error:
            log.warning("server: %s", error)


async def collect_garbage(replica: Replica) -> None:
    """Run an occasional full garbage collection. It takes 0.5 s with a large state, so the leader skips it."""
    while True:
        await asyncio.sleep(GC_INTERVAL_S * random.uniform(0.8, 1.2))
        if not replica.is_leader:
            gc.collect()
