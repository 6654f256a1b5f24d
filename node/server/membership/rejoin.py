"""Rejoining: a server whose raft data is damaged or lost comes back under its own name, and never votes twice.

It may have voted and acknowledged entries that it no longer remembers. Until the others have removed it from the
committed membership it therefore takes no part in raft: it grants no vote and acknowledges nothing. After that it
joins like a new server, as a non-voter until it has caught up (Raft thesis, chapter 4: one voter at a time, each step
committed before the next).

A marker next to the raft directory records the progress, so that the next start can resume after any crash:

    SET_ASIDE  the damaged directory must be renamed, which may or may not have happened yet
    LEAVE      there is no raft data; the others must remove this server before its raft starts
    JOIN       any raft data may be used, and the server asks to be added. Without data, it asks to be removed first

A server that is still empty when no server with the state responds any more decides like any other empty one
(`node.server.membership.bootstrap`). Its marker then counts as the memory of a cluster.
"""

import asyncio
import os
from pathlib import Path

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name, open_data_dir
from node.errors import NodeError, Refused
from node.host.stored_files import decode_stored, json_of
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.server.backend.peers import PeerConnections
from node.server.membership.joining import query_members
from node.server.membership.remembered_members import last_known_servers
from raftstate.raft.membership import CommittedMembers, Member
from raftstate.storage.disk import Disk, RealDisk, write_durably

SET_ASIDE = "set-aside"
LEAVE = "leave"
JOIN = "join"
STAGES = (SET_ASIDE, LEAVE, JOIN)
_PEERS_ADVICE = (
    "add -peers on the server with the newest state, which keeps what is readable there: see "
    "docs/tasks/operations.md#damaged-data"
)


class Marker(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """The progress of a rejoin.

    `moved_to` is the new name of the damaged directory, next to the Raft directory. It is empty if there was none.
    """

    stage: str
    moved_to: str = msgspec.field(default="", name="Aside")
    joined: CommittedMembers | None = None
    """In the stage JOIN: the cluster's membership just before this server was added."""
    repaired_at: float = 0.0
    """When this rejoin began, in seconds since the epoch, if it is an automatic repair."""


def _decode_marker(data: bytes) -> Marker:
    marker = json_of(Marker)(data)
    if marker.stage not in STAGES or os.path.basename(marker.moved_to) != marker.moved_to:
        raise ValueError(f"unknown stage {marker.stage!r}")
    return marker


class RejoinMarker:
    """The marker of one data directory. Call its methods while holding the directory's lock."""

    def __init__(self, disk: Disk, data_dir: Path) -> None:
        self._disk = disk
        self._data_dir = str(data_dir)
        self.path = os.path.join(self._data_dir, "raft-rejoin")

    def read(self) -> Marker | None:
        """Return the marker, if there is one. Raises Damaged, OSError."""
        try:
            data = self._disk.read(self.path)
        except FileNotFoundError:
            return None
        advice = (
            "This server cannot start, because it may have lost its record of votes: "
            "run `lictor operator raft recover` on this server again"
        )
        return decode_stored(Path(self.path), data, _decode_marker, advice)

    def write(self, marker: Marker) -> None:
        """Write the marker durably. Raises OSError."""
        write_durably(self._disk, self.path, msgspec.json.encode(marker) + b"\n")

    def schedule(self) -> str:
        """Schedule a rejoin for the next start; return the name that the Raft directory will get, if it exists."""
        names = self._disk.listdir(self._data_dir)
        moved_to = unused_copy_name(names) if "raft" in names else ""
        self.write(Marker(SET_ASIDE, moved_to))
        return moved_to

    def begin(self) -> Path | None:
        """Move the Raft directory aside and schedule a rejoin; return its new name, if it existed.

        Safe to call again after a crash, and for a server that has rejoined before.
        """
        # Record the intent first: a missing directory without a marker would look like a server about to bootstrap.
        moved_to = self.schedule()
        self.resume()
        return Path(self._data_dir, moved_to) if moved_to else None

    def resume(self) -> Marker | None:
        """Finish what a crash interrupted; return the marker for this start, if there is one: LEAVE or JOIN."""
        marker = self.read()
        if marker is not None:
            # A killed process may have left the marker only in the page cache: sync it before relying on it.
            self._disk.sync_dir(self._data_dir)
        if marker is None or marker.stage != SET_ASIDE:
            return marker
        names = self._disk.listdir(self._data_dir)
        if marker.moved_to and "raft" in names and marker.moved_to not in names:
            self._disk.rename(os.path.join(self._data_dir, "raft"), os.path.join(self._data_dir, marker.moved_to))
            self._disk.sync_dir(self._data_dir)
        marker = msgspec.structs.replace(marker, stage=LEAVE)
        self.write(marker)
        return marker

    def mark_removed(self, joined: CommittedMembers | None = None) -> None:
        """Record that this server's removal is committed, so Raft may start."""
        marker = self.read() or Marker(JOIN)
        self.write(msgspec.structs.replace(marker, stage=JOIN, joined=joined))


def unused_copy_name(names: list[str]) -> str:
    """Return a name for a copy of the Raft directory, given the names in the data directory."""
    number = 1
    while (name := f"raft.damaged-{number}") in names:
        number += 1
    return name


def recover(config: ClusterConfig, node: NodeConfig) -> Path | None:
    """``lictor operator raft recover``: set the Raft data aside for a rejoin; return its new path, if any.

    Raises DataDirBusy while the node is running, and Refused if it could not rejoin. In both cases nothing changes.
    """
    if not node.is_server:
        raise Refused(f"{node.name} is a client and has no raft data")
    data_dir = open_data_dir(config, node)
    try:
        member = msgspec.structs.replace(node, name=certified_name(node.data_dir) or node.name)
        others = [server for server in last_known_servers(config, node) if server.id not in (node.name, member.name)]
        asyncio.run(_require_quorum_without(config, member, others))
        return RejoinMarker(RealDisk(), node.data_dir).begin()
    except OSError as error:
        raise NodeError(f"{node.data_dir} cannot be changed: {error}; free or replace the disk first") from error
    finally:
        data_dir.close()


async def _require_quorum_without(config: ClusterConfig, node: NodeConfig, others: list[Member]) -> None:
    """Check that the other servers have a leader and a quorum without this one.

    If they do not, this server's data may still be needed. ``node`` has the server's Raft ID as its name.
    """
    if not others:
        raise Refused(f"{node.name} is the cluster's only server, so no other server has the state: {_PEERS_ADVICE}")
    context = client_context(TlsFiles(config.tls_dir), node.name, ALPN_RPC)
    peers = PeerConnections(context, config.datacenter, by_address=True)
    try:
        current, failures = await query_members(others, peers)
    finally:
        peers.drop_all_but("")
        await peers.close()
        await asyncio.sleep(0.01)  # let the loop close the sockets before it exits with this coroutine
    if current is None:
        hint = (
            f" A cluster of two has no quorum without {node.name}: {_PEERS_ADVICE}."
            if len({server.id for server in others}) == 1
            else ""
        )
        raise Refused(
            f"no other server has a leader, so {node.name} could not rejoin; nothing was changed. Start the other "
            f"servers, check that they have a leader (`lictor operator raft list-peers`), and try again.{hint} "
            f"Tried: {'; '.join(failures)}"
        )
    voters = current.members.without(node.name).voters
    if len(voters) < 2 and current.members.get(node.name) is not None:
        raise Refused(
            f"{node.name} can be removed and rejoin only if at least two other servers are voters; other voters: "
            f"{', '.join(voters) or 'none'}. Nothing was changed: {_PEERS_ADVICE}"
        )
