"""The nodes that belong to a local cluster, whatever its file says by now.

Deleting a server from the file does not remove it from Raft. So the supervisor records the table of each node that it
starts, and keeps a deleted node until ``cluster up`` removes it, or until the cluster no longer needs it.
"""

from collections.abc import Collection, Iterable

import msgspec

from cli.local.cluster.layout import Layout
from cli.local.cluster.ownership import claim
from node.config.local_cluster import Tables, nodes_in
from node.host.files import update_private
from node.host.paths import exists
from node.host.stored_files import json_of, read_or_ignore
lazy from node.config.settings import ClusterConfig
lazy from node.security.tls.contexts import TlsFiles
lazy from raftstate.raft.membership import CommittedMembers


def declared_nodes(layout: Layout) -> Tables:
    """Return the table of each node that the cluster's file, or else its flags, ask for."""
    return dict(nodes_in(layout.placement.with_default_nodes(layout.tables()).get("nodes")))


def deleted_nodes(layout: Layout) -> list[str]:
    """Return the started nodes that are no longer declared."""
    started = layout.started_nodes
    declared = declared_nodes(layout) if started else {}
    return [name for name in started if name not in declared]


def is_needed(layout: Layout, config: ClusterConfig, name: str, peers: Collection[str]) -> bool:
    """Whether a deleted node still votes or has workloads. Not so after ``lictor leave``, or if it was renamed."""
    data_dir = config.nodes[name].data_dir
    declared = layout.read(layout.tables(), layout.config, layout.placement).nodes.values()
    if not exists(data_dir) or any(node.data_dir == data_dir for node in declared):
        return False
    return name in peers or any(workload.node == name for workload in layout.workloads)


def remember(layout: Layout, names: Iterable[str]) -> None:
    """Record that these nodes belong to the cluster."""
    declared = declared_nodes(layout)
    _write(layout, layout.started_nodes | {name: declared[name] for name in names if name in declared})


def forget(layout: Layout, names: Iterable[str]) -> None:
    """Record that these nodes have left the cluster."""
    started = layout.started_nodes
    for name in names:
        started.pop(name, None)
    _write(layout, started)


def _write(layout: Layout, started: Tables) -> None:
    claim(layout, [layout.started_nodes_file])
    update_private(layout.started_nodes_file, msgspec.json.encode(started))


def stored_peers(config: ClusterConfig) -> dict[str, str]:
    """Return the address of each Raft peer, from the disks of the servers. It is empty if none has data."""
    stored = []
    for server in config.servers():
        if not exists(server.data_dir / "raft"):  # the list is kept with the certificates, and outlasts the data
            continue
        stored.append(read_or_ignore(TlsFiles(config.tls_dir).members(server.name), json_of(CommittedMembers)))
    latest = max(filter(None, stored), key=lambda item: item.index, default=None)
    return {member.id: member.address for member in latest.members.all} if latest else {}
