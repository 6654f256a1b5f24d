"""State on the disk of a stopped server, read from its snapshot and log."""

import os.path
import time
from collections.abc import Iterator

import msgspec

from raftstate.errors import JournalDamaged, StateMissing
from raftstate.raft.install_snapshot import base_of, members_dict
from raftstate.raft.interfaces import SnapshotBase
from raftstate.raft.membership import Members, decode_members
from raftstate.raft.pysyncobj_adapter import CLUSTER_ID, MEMBERS, REGULAR, RESTORE
from raftstate.raft.restore import LogRestore
from raftstate.state.machine import StateMachine
from raftstate.storage.directory import JOURNAL, SNAPSHOTS
from raftstate.storage.disk import Disk
from raftstate.storage.journal_recovery import Recovered, recover
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from raftstate.storage.snapshots import SnapshotMeta, SnapshotStore


class StoredState(msgspec.Struct, frozen=True):
    """The state on a server's disk, up to the end of its log. The last entries may not have been committed."""

    machine: StateMachine
    index: int
    """Index of the last log entry."""
    last_term: int
    """Term of the last log entry."""
    current_term: int
    committed_index: int
    """The highest index that the server knew to be committed."""
    members: Members
    cluster_id: str

    def snapshot(self) -> Iterator[bytes]:
        """Yield the state in the form of `lictor snapshot save`."""
        members = members_dict(self.members)
        encoder = SnapshotEncoder(SnapshotHeader(self.index, self.last_term, members, time.time(), self.cluster_id))
        yield encoder.start()
        with self.machine.snapshot() as chunks:
            for chunk in chunks:
                yield encoder.chunk(chunk)
        yield encoder.finish()


def read_stored_state(disk: Disk, directory: str) -> StoredState:
    """Read a raft directory; the caller holds the lock on it, so no server writes there.

    Raises StateMissing, JournalDamaged, SnapshotDamaged, OSError.
    """
    journal_directory = os.path.join(directory, JOURNAL)
    try:
        journal = recover(disk, journal_directory)
    except FileNotFoundError:
        raise StateMissing(f"there is no raft data in {directory}: specify the data directory of a server") from None
    entries = journal.state.entries
    store = SnapshotStore(disk, os.path.join(directory, SNAPSHOTS))
    first = entries[0][1] if entries else 0
    newest = store.latest(first)
    if newest is None and first:
        raise JournalDamaged(
            journal_directory, 0, f"it begins at index {first}, but no snapshot covers the earlier entries"
        )
    if newest is None and len(entries) <= 1:
        raise StateMissing(f"the raft data in {directory} is empty: this server never had a cluster's state")
    return replay(store, newest, journal)


def replay(store: SnapshotStore, snapshot: SnapshotMeta | None, journal: Recovered) -> StoredState:
    """Apply a log to the snapshot that it continues. Raises SnapshotDamaged, OSError."""
    entries = journal.state.entries
    machine, base = StateMachine(), SnapshotBase()
    if snapshot is not None:
        machine.restore(store.open(snapshot))
        base = base_of(snapshot)
    members, cluster_id, last_term = base.members, base.cluster_id, base.term
    restore = LogRestore(machine.restorer, lambda _replaced: None)
    for command, index, term in entries:
        if index <= base.index:
            continue
        kind, payload = command[:1], command[1:]
        if kind == REGULAR:
            machine.apply(index, payload)
        elif kind == RESTORE:
            restore.apply(index, term, payload)
        elif kind == MEMBERS:
            members = decode_members(payload)
        elif kind == CLUSTER_ID:
            cluster_id = payload.decode()
        last_term = term
    last_index = max(base.index, entries[-1][1] if entries else 0)
    committed_index = max(base.index, journal.commit_index)
    return StoredState(machine, last_index, last_term, journal.state.term, committed_index, members, cluster_id)
