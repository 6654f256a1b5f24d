"""Recovery from a lost quorum (`lictor operator raft recover -peers`): a stopped server continues from the state on
its disk, with a membership that the operator specifies."""

import os
import shutil
import uuid
from collections.abc import Iterable
from pathlib import Path

import msgspec

from node.backend.rpc.join import server_addresses
from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import open_data_dir
from node.errors import NodeError, Refused
from node.host.data_dir import DataDir
from node.host.paths import is_dir
from node.host.pipes import is_pipe
from node.host.stored_files import Damaged, decode_stored, json_of
from node.observability.history.archive import HISTORY
from node.server.membership.rejoin import RejoinMarker, unused_copy_name
from raftstate.errors import DataDamaged, RaftError, StateMissing
from raftstate.raft.membership import Member, Members, Recovery
from raftstate.replica.salvage import Salvage
from raftstate.replica.stored_state import StoredState, read_stored_state
from raftstate.state.certificate_authority import trust_domain_of
from raftstate.storage.directory import SNAPSHOTS, verify
from raftstate.storage.disk import Disk, RealDisk, write_durably
from raftstate.storage.snapshots import SnapshotStore

RECOVERY_FILE = "recovery.json"
"""In the raft directory: the members and cluster id that an operator has forced."""
_NAMESPACE = uuid.UUID("6f1d3c1e-0c0b-4a3f-9d4e-5b8f6a2f7c11")


class _Peer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A server in Consul's ``peers.json``."""

    id: str
    address: str = ""
    non_voter: bool = False


class Recovered(msgspec.Struct, frozen=True):
    """The state found on disk, and the forced membership."""

    state: StoredState
    recovery: Recovery
    damage: str = ""
    """If set, the state is only what was still readable."""
    copy: Path | None = None
    """Where the damaged files are kept."""


def read_recovery(disk: Disk, directory: Path) -> Recovery | None:
    """Return the membership that an operator has forced on this server, if any. Raises NodeError, OSError."""
    path = directory / RECOVERY_FILE
    try:
        data = disk.read(str(path))
    except FileNotFoundError:
        return None
    return decode_stored(path, data, json_of(Recovery), "Run `lictor operator raft recover -peers` again")


def parse_peers(text: str, config: ClusterConfig, known: Iterable[Member] = ()) -> Members:
    """Return the members given by ``-peers``: names of servers, or a Consul-style ``peers.json``.

    The servers must be in the cluster file, or among those `known` to this host. Raises NodeError.
    """
    servers = {server.id: server.address for server in known}
    servers |= {server.name: server.rpc_endpoint for server in config.servers()}
    path = Path(text)
    if os.path.isfile(path) or is_pipe(path):  # neither raises, even if the working directory is unreadable
        try:
            peers = msgspec.json.decode(path.read_bytes(), type=list[_Peer])
        except (ValueError, OSError) as error:
            raise Refused(
                f'{path} is not a list like [{{"id": "server-1", "address": "10.0.0.11:8300"}}]: {error}'
            ) from None
    else:
        peers = [_Peer(name.strip()) for name in text.split(",") if name.strip()]
    names = {address: name for name, address in servers.items()}
    for position, peer in enumerate(peers):
        if peer.id not in servers and peer.address in names:  # Consul's file has node IDs
            peers[position] = msgspec.structs.replace(peer, id=names[peer.address])
    unknown = [peer.id for peer in peers if peer.id not in servers]
    if unknown or not peers:
        raise Refused(
            f"{', '.join(unknown) or text!r} is neither a file nor a server in {config.path}, which defines "
            f"{', '.join(servers)}"
        )
    server_addresses(peer.address for peer in peers if peer.address and peer.address not in names)  # validates
    return Members.of(Member(peer.id, peer.address or servers[peer.id], not peer.non_voter) for peer in peers)


def force_members(config: ClusterConfig, node: NodeConfig, members: Members) -> Recovered:
    """Make the stopped server use its own state and these members from its next start.

    The cluster gets a new ID, which is the same on all servers given the same members. Servers of the lost majority
    that return with their old data are therefore rejected. Damaged data is replaced by its readable part. Raises
    NodeError.
    """
    if not node.is_server:
        raise Refused(f"{node.name} is a client and has no raft data")
    if node.name not in members.voters:
        raise Refused(f"{node.name} must be among the voters, because the cluster continues from its state")
    data_dir = open_data_dir(config, node)
    disk = RealDisk()
    directory = node.data_dir / "raft"
    try:
        damage = _find_damage(disk, directory)
        salvage = _salvage(disk, directory, damage) if damage else None
        state = salvage.state if salvage is not None else read_stored_state(disk, str(directory))
        copy = _keep_copy(disk, directory) if salvage is not None else None
        members = _with_stored_ids(members, state.members)
        origin = state.cluster_id or trust_domain_of(state.machine.store)
        cluster_id = str(uuid.uuid5(_NAMESPACE, " ".join((origin, *members.voters))))
        recovery = Recovery(state.current_term, members, cluster_id, state.cluster_id, state.machine.store.index)
        write_durably(disk, str(directory / RECOVERY_FILE), msgspec.json.encode(recovery) + b"\n")
        if salvage is not None:
            shutil.rmtree(directory / HISTORY, ignore_errors=True)  # the indexes of lost entries will be reused
            salvage.replace_damaged_files()
        _remove_damaged_marker(disk, node.data_dir)
    except RaftError as error:
        raise NodeError(str(error)) from error
    except OSError as error:
        raise NodeError(f"{directory} cannot be used: {error}; free or replace the disk first") from error
    finally:
        data_dir.close()
    return Recovered(state, recovery, damage, copy)


def _find_damage(disk: Disk, directory: Path) -> str:
    try:
        if is_dir(directory):
            verify(disk, str(directory), SnapshotStore(disk, str(directory / SNAPSHOTS)))
    except DataDamaged as error:
        return error.damage
    return ""


def _salvage(disk: Disk, directory: Path, damage: str) -> Salvage:
    try:
        return Salvage(disk, str(directory))
    except StateMissing as error:
        raise Refused(
            f"{error}, because {damage}; nothing was changed. Use another server's state, or restore a backup: see "
            "docs/tasks/operations.md#damaged-data"
        ) from None


def _keep_copy(disk: Disk, directory: Path) -> Path:
    """Hard links need no space, and suffice because the damaged files are removed and not changed."""
    copy = directory.with_name(unused_copy_name(disk.listdir(str(directory.parent))))
    shutil.copytree(directory, copy, copy_function=os.link)
    for folder in (*filter(is_dir, copy.iterdir()), copy, copy.parent):
        disk.sync_dir(str(folder))
    return copy


def _remove_damaged_marker(disk: Disk, data_dir: Path) -> None:
    """A server whose vote the operator forces no longer needs the record of its last rejoin."""
    marker = RejoinMarker(disk, data_dir)
    try:
        marker.read()
    except Damaged:
        disk.remove(marker.path)


def _with_stored_ids(members: Members, stored: Members) -> Members:
    """Return the members by Raft ID, which stays the same when a server is renamed in the file."""
    ids = {item.id for item in stored.all}
    id_by_address = {item.address: item.id for item in stored.all}
    return Members.of(
        item if item.id in ids else msgspec.structs.replace(item, id=id_by_address.get(item.address, item.id))
        for item in members.all
    )


def load_stored_state(data_dir: Path) -> StoredState:
    """Read a stopped server's state from its data directory. Raises NodeError."""
    if not is_dir(data_dir):
        raise NodeError(f"{data_dir} is not a directory: specify the data directory of a server")
    lock = DataDir(data_dir)
    lock.open()
    try:
        return read_stored_state(RealDisk(), str(data_dir / "raft"))
    except (RaftError, OSError) as error:
        raise NodeError(str(error)) from error
    finally:
        lock.close()
