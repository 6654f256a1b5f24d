"""``lictor operator raft recover``: lets a stopped server with damaged or lost Raft data rejoin its peers."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name, open_data_dir
from node.errors import NodeError, Refused
from node.server.joining import query_members
from node.server.peers import PeerConnections
from node.server.rejoin import RejoinMarker
from node.tls.contexts import ALPN_RPC, TlsFiles, client_context
from raftstate.storage.disk import RealDisk

_RESTORE_ADVICE = (
    "restore a backup instead: empty all servers' data directories, start them, and run `lictor snapshot restore "
    "FILE`"
)


def recover(config: ClusterConfig, node: NodeConfig) -> Path | None:
    """Move the server's Raft data aside so that it rejoins on its next start; return the data's new path, if any.

    Raises DataDirBusy while the node is running, and Refused if it could not rejoin. In both cases nothing changes.
    """
    if not node.is_server:
        raise Refused(f"{node.name} is a client and has no raft data")
    data_dir = open_data_dir(config, node)
    try:
        member = msgspec.structs.replace(node, name=certified_name(node.data_dir) or node.name)
        asyncio.run(_require_quorum_without(config, member, configured_name=node.name))
        return RejoinMarker(RealDisk(), node.data_dir).begin()
    except OSError as error:
        raise NodeError(f"{node.data_dir} cannot be changed: {error}; free or replace the disk first") from error
    finally:
        data_dir.close()


async def _require_quorum_without(config: ClusterConfig, node: NodeConfig, *, configured_name: str) -> None:
    """Check that the other servers have a leader and a quorum without this one.

    If they do not, this server's data may still be needed. ``node`` has the server's Raft ID as its name;
    ``configured_name`` is its name in the cluster file.
    """
    others = [server for server in config.servers() if server.name != configured_name]
    if not others:
        raise Refused(
            f"{node.name} is the cluster's only server, so no other server has the state: {_RESTORE_ADVICE}"
        )
    context = client_context(TlsFiles(config.tls_dir), node.name, ALPN_RPC)
    peers = PeerConnections(context, config.datacenter, by_address=True)
    try:
        random.shuffle(others)
        members, failures = await query_members(node, others, peers)
    finally:
        peers.drop_all_but("")
        await peers.close()
        await asyncio.sleep(0.01)  # let the loop close the sockets before it exits with this coroutine
    voters = [member["ID"] for member in members if member["Voter"] and member["ID"] != node.name]
    if not members:
        hint = (
            f" A cluster of two has no quorum without {node.name}: if its data is beyond repair, {_RESTORE_ADVICE}."
            if len(others) == 1
            else ""
        )
        raise Refused(
            f"no other server has a leader, so {node.name} could not rejoin; nothing was changed. Start the other "
            f"servers, check that they have a leader (`lictor operator raft list-peers`), and try again.{hint} "
            f"Tried: {'; '.join(failures)}"
        )
    if len(voters) < 2 and any(member["ID"] == node.name for member in members):
        raise Refused(
            f"{node.name} can be removed and rejoin only if at least two other servers are voters; other voters: "
            f"{', '.join(voters) or 'none'}. Nothing was changed: {_RESTORE_ADVICE}"
        )
