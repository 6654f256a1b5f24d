"""Maps the servers in a cluster file to their Raft IDs.

A server's Raft ID is the name in its certificate, and does not change when the file renames the server. So the file's
sections are matched by address to the IDs in the membership on disk.
"""

from collections.abc import Iterable

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name, store_certified_name
from raftstate.raft.install_snapshot import base_of
from raftstate.raft.membership import Member, decode_members
from raftstate.raft.pysyncobj_adapter import MEMBERS
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore


def stored_members(journal: Journal, snapshots: SnapshotStore) -> tuple[Member, ...]:
    """Return the newest membership on the disk; empty if there is none. Raises SnapshotDamaged, OSError."""
    for command, _, _ in reversed(journal[:]):
        if command[:1] == MEMBERS:
            return decode_members(command[1:]).all
    newest = snapshots.latest()
    return base_of(newest).members.all if newest is not None else ()


def local_raft_id(node: NodeConfig, members: Iterable[Member]) -> str:
    """Return this server's Raft ID, and save it in its data directory. Raises OSError."""
    raft_id = certified_name(node.data_dir)
    if not raft_id:
        address_by_id = {member.id: member.address for member in members}
        at_this_address = [id for id, address in address_by_id.items() if address == node.rpc_endpoint]
        raft_id = at_this_address[0] if node.name not in address_by_id and len(at_this_address) == 1 else node.name
        store_certified_name(node.data_dir, raft_id)
    return raft_id


def with_raft_ids(config: ClusterConfig, node: NodeConfig, local_id: str, members: Iterable[Member]) -> ClusterConfig:
    """Return the configuration with its servers named by Raft ID. ``local_id``: the ID of `node`."""
    address_by_id = {member.id: member.address for member in members}
    id_by_address = {address: id for id, address in address_by_id.items()}

    def id_of(server: NodeConfig) -> str:
        if server.name == node.name:
            return local_id
        return server.name if server.name in address_by_id else id_by_address.get(server.rpc_endpoint, server.name)

    servers = {id_of(server): msgspec.structs.replace(server, name=id_of(server)) for server in config.servers()}
    servers[local_id] = msgspec.structs.replace(node, name=local_id)  # a predecessor may have had the same address
    return msgspec.structs.replace(config, nodes=servers)
