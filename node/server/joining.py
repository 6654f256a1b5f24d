"""Joining: a server that is not a member asks the other servers to add it.

This applies to a new server in a running cluster, and to one that was removed while it was down. A server that lost
its Raft data asks to be removed first (`node.server.rejoin`).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Sequence
from typing import Any

import msgspec

from node.config.settings import NodeConfig
from node.errors import NodeError
from node.protocol.wire import OPERATOR, OperatorRequest, encode
from node.rpc.client import ClientConnection
from node.server.peers import PeerConnections
from raftstate.errors import RaftError
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

LEADER_WAIT_S = 3.0
"""A member hears from the leader within this time, if there is one."""
QUERY_TIMEOUT_S = 5.0
ADD_TIMEOUT_S = 60.0
REMOVE_TIMEOUT_S = 4.0
VOTE_WAIT_S = 30.0
RETRY_INTERVAL_S = 1.0
STUCK_AFTER_S, LOG_INTERVAL_S = 5.0, 60.0
"""For a server that cannot rejoin: the delay before the first warning, and the interval between warnings."""


async def leave_before_rejoin(node: NodeConfig, others: Sequence[NodeConfig], peers: PeerConnections) -> None:
    """Return once this server's removal is committed; until then it must not take part in Raft.

    Retries forever, because the other servers may be down, holding an election, or without a quorum.
    """
    request = encode(OperatorRequest("raft.leave", {"id": node.name}))
    loop = asyncio.get_running_loop()
    log_at = loop.time() + STUCK_AFTER_S
    while True:
        failures = []
        for other in random.sample(others, len(others)):
            try:
                connection = await peers.get(other.name, other.rpc_endpoint)
                await connection.call(OPERATOR, request, REMOVE_TIMEOUT_S)
                log.info("server: the members have removed %s, so it can join as a new server", node.name)
                return
            except NodeError as error:
                failures.append(f"{other.name}: {error}")
        if loop.time() > log_at:
            log_at = loop.time() + LOG_INTERVAL_S
            log.warning(
                "server: %s has no raft data and cannot rejoin, because the other servers have no leader (%s). "
                "Start the servers that still have their data. If too few are left for a quorum, stop the one with "
                "the newest state and run this on it: lictor operator raft recover -config FILE -node NAME -peers "
                "NAME",
                node.name,
                "; ".join(failures),
            )
        await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.5, 1.5))


async def query_members(
    node: NodeConfig, others: Sequence[NodeConfig], peers: PeerConnections
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the membership as confirmed by a quorum, and the errors from the servers that failed to report it."""
    failures: list[str] = []
    for other in others:
        try:
            return await _members(await peers.get(other.name, other.rpc_endpoint)), failures
        except NodeError as error:
            failures.append(f"{other.name} at {other.rpc_endpoint}: {error}")
    return [], failures


async def _members(connection: ClientConnection) -> list[dict[str, Any]]:
    request = OperatorRequest("raft.configuration", {"consistent": True})  # a lease can briefly outlive its quorum
    body = await connection.call(OPERATOR, encode(request), QUERY_TIMEOUT_S)
    servers: list[dict[str, Any]] = msgspec.msgpack.decode(body)["Servers"]
    return servers


async def join_if_unknown(
    node: NodeConfig,
    others: Sequence[NodeConfig],
    replica: Replica,
    peers: PeerConnections,
    *,
    leader_wait_s: float = LEADER_WAIT_S,
) -> None:
    """Return once this server has heard from a leader.

    Ask to be added if the cluster does not know this server, or knows it at another address.
    """
    while True:
        try:
            await replica.membership.wait_leader(leader_wait_s)
            return
        except RaftError:
            leader_wait_s = LEADER_WAIT_S
        for other in random.sample(others, len(others)):
            try:
                connection = await peers.get(other.name, other.rpc_endpoint)
                addresses = {server["ID"]: server["Address"] for server in await _members(connection)}
                if (stored_address := addresses.get(node.name)) == node.rpc_endpoint:
                    break  # the leader will connect to this server
                reason = (
                    f"has moved from {stored_address} to {node.rpc_endpoint}"
                    if stored_address
                    else "is not a member of the cluster"
                )
                log.warning("server: %s %s: asking %s to add it", node.name, reason, other.name)
                request = OperatorRequest("raft.add_peer", {"id": node.name, "address": node.rpc_endpoint})
                await connection.call(OPERATOR, encode(request), ADD_TIMEOUT_S)
                return
            except NodeError as error:
                log.info("server: cannot ask %s whether this server is a member: %s", other.name, error)
        await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.5, 1.5))


async def wait_until_voter(
    node: NodeConfig, others: Sequence[NodeConfig], replica: Replica, peers: PeerConnections
) -> None:
    """Return once this server is a voter.

    Its own log is not reliable while it catches up: it starts with old memberships, in which a previous server with
    this name may be a voter.
    """
    while True:
        if await replica.membership.wait_until_voter(VOTE_WAIT_S):
            members, _ = await query_members(node, others, peers)
            if any(
                member["Voter"] and (member["ID"], member["Address"]) == (node.name, node.rpc_endpoint)
                for member in members
            ):
                return
            await asyncio.sleep(RETRY_INTERVAL_S * random.uniform(0.1, 0.5))
        else:
            log.info("server: %s is still catching up with the cluster", node.name)
