"""Maintains the cluster metadata in the log: the servers' addresses and the cluster ID."""

from __future__ import annotations

import asyncio
import logging
import random
import uuid

from node.config.settings import NodeConfig
from node.errors import NodeError
from node.protocol.wire import OPERATOR, OperatorRequest, encode
from node.server.bootstrap import GetBootstrapStatus
from node.server.operator_handlers import OperatorHandlers
from node.server.peers import PeerConnections
from node.server.startup import QUERY_TIMEOUT_S
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

CHECK_INTERVAL_S = 1.0


async def keep_address_current(node: NodeConfig, replica: Replica, handlers: OperatorHandlers) -> None:
    """Keep this server's address in the membership current, in case an operator changes it. Runs forever."""
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S * random.uniform(0.5, 1.5))
        try:
            member = next((item for item in replica.members() if item.id == node.name), None)
            if replica.leader is None or member is None or member.address == node.rpc_endpoint:
                continue
            log.info("server: %s has moved from %s to %s", node.name, member.address, node.rpc_endpoint)
            await handlers.run(OperatorRequest("raft.add_peer", {"id": node.name, "address": node.rpc_endpoint}))
        except (NodeError, RaftError) as error:
            log.debug("server: cannot update the address of %s yet: %s", node.name, error)


async def assign_cluster_id(replica: Replica, peers: PeerConnections) -> None:
    """Assign an ID to a cluster created by 0.1.0, once all its servers are upgraded. Return when it has one.

    An older server would drop the ID's entry when it compacts its log.
    """
    while not replica.cluster_id:
        await asyncio.sleep(CHECK_INTERVAL_S * random.uniform(0.5, 1.5))
        if replica.cluster_id or not replica.is_leader:  # the ID from the bootstrap may have arrived meanwhile
            continue
        try:
            for member in replica.members():
                if member.id != replica.id:
                    connection = await peers.get(member.id, member.address)
                    await connection.call(
                        OPERATOR, encode(OperatorRequest(GetBootstrapStatus.spec.name)), QUERY_TIMEOUT_S
                    )
            cluster_id = str(uuid.uuid4())
            await replica.set_cluster_id(cluster_id)
            log.info("server: assigned the cluster id %s", cluster_id)
        except (NodeError, RaftError) as error:
            log.debug("server: the cluster will get its id when all servers run this version: %s", error)
