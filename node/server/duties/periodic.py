"""The periodic tasks that every server runs."""

import asyncio
import gc
import logging
import random
import sys
import uuid
from collections.abc import Callable
from contextlib import suppress

from node.backend.fairness.scheduler import pause
from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.wire import OperatorRequest
from node.config.settings import NodeConfig
from node.errors import NodeError
from node.multicluster.federation.server import Federation
from node.multicluster.peering.server import PeeringService
from node.observability.history.archive import Archive
from node.observability.history.recorder import Recorder
from node.observability.history.streams import EXPIRED
from node.security.tls.renewal import CertificateRenewal
from node.server.backend.actions import Actions
from node.server.backend.backend import ServerBackend
from node.server.backend.operator_handlers import OperatorHandlers
from node.server.backend.peers import PeerConnections
from node.server.duties.leader_duties import LeaderDuties
from node.server.hosts.agent_reports import REPORT_INTERVAL_S, AgentReports
from node.server.hosts.node_certificates import NodeCertificates
from node.server.membership.known_nodes import KnownNodes
from node.server.membership.trusted_time import TrustedTime
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.values.times import format_time
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

PRECONNECT_INTERVAL_S = 1.0
GC_INTERVAL_S = 1800.0
LEADER_GC_BLOCKS_MAX = 1_500_000
"""Up to this heap size, a full collection takes much less than an election timeout."""
CHECK_INTERVAL_S = 1.0
EXPIRY_INTERVAL_S = 600.0


async def send_heartbeats(record: Callable[[], None], interval_s: float) -> None:
    """Record the heartbeats of the server's own agent, which has no RPC connection to send them on."""
    for _ in rounds():
        record()
        await asyncio.sleep(interval_s * random.uniform(0.8, 1.2))


async def keep_peers_connected(peers: PeerConnections, nodes: KnownNodes) -> None:
    """Keep a connection to each server, so that requests need no handshake after a change of leader."""
    for _ in rounds():
        await peers.preconnect(nodes.other_servers())
        await asyncio.sleep(PRECONNECT_INTERVAL_S * random.uniform(0.8, 1.2))


async def track_rollouts(
    backend: ServerBackend,
    duties: LeaderDuties,
    reports: AgentReports,
    certificates: NodeCertificates,
    renewal: CertificateRenewal,
    federation: Federation,
    peering: PeeringService,
    clock: TrustedTime,
    actions: Actions,
    has_caught_up: Callable[[], bool],
) -> None:
    """Report the progress of cluster-wide changes; on the leader, complete those that all nodes have applied."""
    now = asyncio.get_running_loop().time
    for _ in rounds():
        await asyncio.sleep(REPORT_INTERVAL_S)
        try:
            await certificates.stored_ca()
            if has_caught_up() or not certificates.adds_trust():  # a restarted server begins with an older state
                renewal.announce(certificates.trust())
            if duties.leading:
                servers = [member.id for member in backend.replica.members()]
                clusters = [f"datacenter {name}" for name in federation.without_node_ca()]
                clusters += [f"peer {name}" for name in peering.without_node_ca()]
                if await certificates.advance_rotation(reports.without_trust, servers, now(), clock, clusters):
                    await actions.record(ActionKind.RETIRE_CA, "the leader dropped the old node CA after a rotation")
        except (NodeError, RaftError, OSError) as error:
            log.warning("server: %s", error)


async def report_history_expiry(duties: LeaderDuties, history: Recorder, actions: Actions) -> None:
    """Record how far the leader's history has expired. The other servers follow the same rule. Runs forever."""
    for _ in rounds():
        await asyncio.sleep(EXPIRY_INTERVAL_S)
        with suppress(NodeError):  # the history reports its own failures
            expired = (await history.use(Archive.coverage)).evicted.get(EXPIRED) if duties.leading else None
            if expired is None:
                continue
            text = f"the leader's history expired up to {format_time(expired.until)[:10]}: {expired.reason}"
            if all(action.text != text for action in actions.latest(ActionKind.EXPIRE_HISTORY)):
                await actions.record(ActionKind.EXPIRE_HISTORY, text)


async def collect_garbage(replica: Replica) -> None:
    """Run an occasional full garbage collection, which frees what the streams of former proxies have left."""
    for _ in rounds():
        await asyncio.sleep(GC_INTERVAL_S * random.uniform(0.8, 1.2))
        if _can_pause_for_collection(replica):
            gc.collect()


def _can_pause_for_collection(replica: Replica) -> bool:
    """With a large state, the pause is 0.5 s, in which followers would elect another leader."""
    has_followers = replica.is_leader and len(replica.members()) > 1
    return not has_followers or sys.getallocatedblocks() <= LEADER_GC_BLOCKS_MAX


async def reclaim_deleted_keys(replica: Replica) -> None:
    """Free the rows of deleted trees, one block in each iteration of the event loop."""
    for _ in rounds():
        await replica.watches.until(lambda: replica.machine.store.kv.removed.rows)
        while replica.machine.store.kv.removed.reclaim():
            await pause()


async def keep_address_current(node: NodeConfig, replica: Replica, handlers: OperatorHandlers) -> None:
    """Keep this server's address in the membership current, in case an operator changes it. Runs forever."""
    for _ in rounds():
        await asyncio.sleep(CHECK_INTERVAL_S * random.uniform(0.5, 1.5))
        try:
            member = next((item for item in replica.current_members() if item.id == node.name), None)
            if replica.leader is None or member is None or member.address == node.rpc_endpoint:
                continue
            log.info("server: %s has moved from %s to %s", node.name, member.address, node.rpc_endpoint)
            await handlers.run(OperatorRequest("raft.add_peer", {"id": node.name, "address": node.rpc_endpoint}))
        except (NodeError, RaftError) as error:
            log.debug("server: cannot update the address of %s yet: %s", node.name, error)


async def assign_cluster_id(replica: Replica) -> None:
    """Assign an ID to a cluster that 0.1.0 has created without one. Return when it has one."""
    while not replica.cluster_id:
        await asyncio.sleep(CHECK_INTERVAL_S * random.uniform(0.5, 1.5))
        if replica.cluster_id or not replica.is_leader:  # the ID from the bootstrap may have arrived meanwhile
            continue
        try:
            cluster_id = str(uuid.uuid4())
            await replica.set_cluster_id(cluster_id)
            log.info("server: assigned the cluster id %s", cluster_id)
        except RaftError as error:
            log.debug("server: the cluster has no id yet: %s", error)
