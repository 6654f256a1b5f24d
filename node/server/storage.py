"""The first layer of a server: what it finds on its disk."""

import asyncio
from pathlib import Path
from typing import override

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.host.stored_files import Damaged
from node.security.tls.contexts import TlsFiles, load_cluster_key
from node.server.membership.forced_recovery import read_recovery
from node.server.membership.raft_names import local_raft_id, stored_members, with_raft_ids
from node.server.membership.rejoin import Marker, RejoinMarker
from node.server.membership.remembered_members import RememberedMembers
from raftstate.errors import DataDamaged
from raftstate.raft.membership import Recovery
from raftstate.storage.directory import SNAPSHOTS, open_journal
from raftstate.storage.disk import RealDisk
from raftstate.storage.journal import Journal
from raftstate.storage.snapshots import SnapshotStore


class ServerStorage(msgspec.Struct, frozen=True, kw_only=True):
    """A server's open files, and the identity that they give it."""

    directory: Path
    files: TlsFiles
    cluster_key: bytes
    journal: Journal
    snapshots: SnapshotStore
    has_data: bool
    """Whether the server has started with Raft data."""
    recovery: Recovery | None
    rejoin: RejoinMarker
    marker: Marker | None
    remembered: RememberedMembers
    cluster: ClusterConfig
    """The configuration, with each server under its Raft ID."""
    member: NodeConfig
    """This server under its Raft ID: the name in its certificate, which survives a rename."""

    @override
    def __repr__(self) -> str:
        return f"ServerStorage({self.directory})"  # without the key


async def open_storage(config: ClusterConfig, node: NodeConfig) -> ServerStorage:
    """Open and verify a server's data. Raises NodeError, DataDamaged, RaftError."""
    files = TlsFiles(config.tls_dir)
    cluster_key = load_cluster_key(files.cluster_key)
    disk = RealDisk()
    directory = node.data_dir / "raft"
    rejoin = RejoinMarker(disk, node.data_dir)
    try:
        marker = await asyncio.to_thread(rejoin.resume)
    except Damaged as error:
        raise DataDamaged(f"{rejoin.path} is unreadable ({error.problem})") from error
    snapshots = SnapshotStore(disk, str(directory / SNAPSHOTS))
    journal: Journal = await asyncio.to_thread(open_journal, disk, str(directory), snapshots, Journal)
    recovery = await asyncio.to_thread(read_recovery, disk, directory)
    members = await asyncio.to_thread(stored_members, journal, snapshots)
    id = await asyncio.to_thread(local_raft_id, node, members)
    cluster = with_raft_ids(config, node, id, members)
    is_empty = not members and marker is None
    remembered = await asyncio.to_thread(RememberedMembers, files.members(id), is_needed=is_empty)
    return ServerStorage(
        directory=directory,
        files=files,
        cluster_key=cluster_key,
        journal=journal,
        snapshots=snapshots,
        has_data=bool(members),
        recovery=recovery,
        rejoin=rejoin,
        marker=marker,
        remembered=remembered,
        cluster=cluster,
        member=cluster.node(id),
    )
