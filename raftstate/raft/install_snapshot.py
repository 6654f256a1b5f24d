"""Snapshot transfer between servers, installing, and log compaction.

The core never waits for a disk here: the driver makes a received snapshot durable and restores it (`PendingInstall`),
and makes local snapshots (`raftstate.replica.snapshots`).
"""

from __future__ import annotations

import logging
from itertools import islice
from typing import Any

import msgspec

from raftstate.errors import SnapshotDamaged
from raftstate.raft.interfaces import Dependencies, SnapshotBase
from raftstate.raft.membership import Member, Members, decode_members, encode_members
from raftstate.raft.messages import NO_ROUND, InstallSnapshot, SnapshotReply
from raftstate.raft.progress import Progress, SnapshotSend
from raftstate.raft.replication import Replication

log = logging.getLogger(__name__)


class PendingInstall(msgspec.Struct):
    """A fully received snapshot.

    The driver commits the writer, restores the state machine from it, and then calls `installed`. On failure the
    server stops.
    """

    writer: Any
    index: int
    term: int
    members: Members
    cluster_id: str
    leader: str
    chunks: int


class _Receiving(msgspec.Struct):
    leader: str
    leader_term: int
    index: int
    snapshot_term: int
    writer: Any
    next_chunk: int = 0
    early_chunks: dict[int, tuple[bytes, bool]] = msgspec.field(default_factory=dict)
    """Chunks that arrived out of order, as (data, is last) by number. Bounded by the chunks allowed in flight."""


class SnapshotTransfer(Replication):
    """Snapshot transfer to a follower whose next entry has been compacted away."""

    def __init__(self, deps: Dependencies) -> None:
        self._snapshots = deps.snapshots
        self._receiving: _Receiving | None = None
        self._install: PendingInstall | None = None
        self.snapshot_wanted = False
        """Whether the driver should take a snapshot, because a follower needs one and none is intact and recent."""
        super().__init__(deps)

    # -- leader ----------------------------------------------------------------------------------------------------

    def _newest_snapshot(self) -> Any:
        """Return the newest intact snapshot."""
        try:
            return self._snapshots.latest()
        except SnapshotDamaged:
            return None  # the store has logged it; a new snapshot can be made from the state in memory

    def _begin_snapshot(self, peer: str, progress: Progress) -> None:
        meta = self._newest_snapshot()
        if meta is None or meta.index < self.first_index:
            self._request_snapshot(progress)
            return
        progress.snapshot = self._open_snapshot(meta)
        self._send_snapshot_chunks(peer, progress)

    def _open_snapshot(self, meta: Any) -> SnapshotSend:
        members = encode_members(members_of(meta))
        return SnapshotSend(meta.index, meta.term, members, meta.cluster_id, meta, self._snapshots.open(meta))

    def _request_snapshot(self, progress: Progress) -> None:
        self.snapshot_wanted = True
        progress.snapshot = None
        progress.probe()
        progress.probe_sent = True  # retried at a later heartbeat

    def _send_snapshot_chunks(self, peer: str, progress: Progress) -> None:
        send = progress.snapshot
        assert send is not None
        assert self._reads is not None
        while not send.finished and send.next_chunk - send.acked < self.config.snapshot_chunks_inflight:
            number = send.next_chunk
            try:
                data, last = send.next_data()
            except SnapshotDamaged as error:
                log.warning("raft: cannot send the snapshot to %s, taking a new one: %s", peer, error.what)
                self._request_snapshot(progress)
                return
            message = InstallSnapshot(
                self.term,
                index=send.index,
                snapshot_term=send.term,
                members=send.members,
                chunk=number,
                last=last,
                round=self._reads.round,
                data=data,
                cluster_id=send.cluster_id,
            )
            self._send_now.append((peer, message))

    def _on_snapshot_reply(self, peer: str, message: SnapshotReply, now: float) -> None:
        progress = self._record_reply(peer, message.round, now)
        if progress is None or progress.snapshot is None or progress.snapshot.index != message.index:
            return
        send = progress.snapshot
        progress.stalled_rounds = 0
        if message.done:
            progress.snapshot = None
            progress.accepted(message.index)
            self._advance_commit()
            self._send_append(peer)
        elif message.next_chunk < send.acked:
            self._rewind_snapshot(progress, message.next_chunk)  # the follower restarted and lost its chunks
            self._send_snapshot_chunks(peer, progress)
        elif message.next_chunk <= send.next_chunk:
            send.acknowledged(message.next_chunk)
            self._send_snapshot_chunks(peer, progress)

    def _resend_stalled_snapshot(self, peer: str, progress: Progress) -> None:
        """Resend the chunks that were not acknowledged in time. Called on each heartbeat."""
        send = progress.snapshot
        assert send is not None
        progress.stalled_rounds += 1
        if progress.stalled_rounds >= 4 and progress.heard_at > self._clock() - self.config.election_timeout_max_s:
            progress.stalled_rounds = 0
            self._rewind_snapshot(progress, send.acked)
            self._send_snapshot_chunks(peer, progress)

    def _rewind_snapshot(self, progress: Progress, chunk: int) -> None:
        old = progress.snapshot
        assert old is not None
        newest = self._newest_snapshot()
        if newest is not None and newest.index > old.index:
            progress.snapshot = self._open_snapshot(newest)
            return
        # Resend from the last acknowledged chunk: if all were acknowledged, the final reply is what was lost.
        chunk = max(0, chunk - 1)
        if not old.rewind(chunk):
            old.reopen(islice(self._snapshots.open(old.meta), chunk, None), chunk)

    # -- follower --------------------------------------------------------------------------------------------------

    def _on_install(self, peer: str, message: InstallSnapshot, now: float) -> None:
        if not self._follow(peer, message.term, now):
            self._send_now.append((peer, SnapshotReply(self.term, message.index, 0, False, NO_ROUND)))
            return
        if self._install is not None:
            self._reply(peer, message, self._install.chunks)
            return
        if message.index <= self.commit:
            # The snapshot is not needed: those entries are committed here. Confirm that once they are durable.
            self._drop_receiving()
            self._send_after_sync.append((peer, SnapshotReply(self.term, message.index, 0, True, message.round)))
            return
        receiving = self._receiving
        if receiving is None or (receiving.leader, receiving.leader_term, receiving.index) != (
            peer,
            message.term,
            message.index,
        ):
            self._drop_receiving()
            if message.chunk:
                self._reply(peer, message, 0)
                return
            members = members_dict(decode_members(message.members))
            writer = self._snapshots.begin(message.index, message.snapshot_term, members, message.cluster_id)
            receiving = _Receiving(peer, message.term, message.index, message.snapshot_term, writer)
            self._receiving = receiving
        # Buffer a chunk that arrives early: if dropped, it would be resent only after several heartbeats.
        if 0 <= message.chunk - receiving.next_chunk < self.config.snapshot_chunks_inflight:
            receiving.early_chunks[message.chunk] = message.data, message.last
        while (next_chunk := receiving.early_chunks.pop(receiving.next_chunk, None)) is not None:
            data, last = next_chunk
            receiving.writer.write(data)
            receiving.next_chunk += 1
            if last:
                self._receiving = None
                self._installing = True
                self._install = PendingInstall(
                    receiving.writer,
                    message.index,
                    message.snapshot_term,
                    decode_members(message.members),
                    message.cluster_id,
                    peer,
                    receiving.next_chunk,
                )
        self._reply(peer, message, receiving.next_chunk)

    def _reply(self, peer: str, message: InstallSnapshot, next_chunk: int) -> None:
        self._send_now.append((peer, SnapshotReply(self.term, message.index, next_chunk, False, message.round)))

    def _drop_receiving(self) -> None:
        if self._receiving is not None:
            self._receiving.writer.abort()
            self._receiving = None

    @property
    def install(self) -> PendingInstall | None:
        """A received snapshot that waits for the driver."""
        return self._install

    def installed(self) -> None:
        """Record that the driver has made the snapshot durable and restored the state machine from it."""
        self.activate_clock()
        install = self._install
        assert install is not None
        self._install, self._installing = None, False
        log_matches = self.term_at(install.index) == install.term
        if log_matches:
            self.log.compact_to(install.index)
        else:
            self.log.reset_to(install.index, install.term)
        self.memberships.reset(install.index, install.term, install.members, keep_later=log_matches)
        self.cluster_ids.reset(install.index, install.term, install.cluster_id, keep_later=log_matches)
        self._set_commit(max(self.commit, install.index))
        self._set_applied(install.index)
        self.backup.reset()
        if self.leader is not None:
            self._send_after_sync.append((self.leader, SnapshotReply(self.term, install.index, 0, True, NO_ROUND)))

    # -- compaction ------------------------------------------------------------------------------------------------

    def members_at(self, index: int) -> Members:
        """Return the membership at an index at or above the newest snapshot's."""
        return self.memberships.at(index)

    def compact(self, index: int) -> None:
        """Drop the log up to `index`, which a durable snapshot now covers, except for `trailing_entries`."""
        self.activate_clock()
        self.snapshot_wanted = False
        if index <= self.first_index:
            return  # a newer snapshot from the leader was installed while this one was being written
        keep_from = self._trailing_from(min(index, self.applied))
        if keep_from > self.first_index:
            self.log.compact_to(keep_from)
        self.memberships.compact(index)
        self.cluster_ids.compact(index)

    def _trailing_from(self, index: int) -> int:
        """Return the first index to keep when a snapshot covers the log up to `index`."""
        start = max(self.first_index, index - self.config.trailing_entries)
        size = 0
        for command, entry_index, _ in reversed(self.entries(start + 1, index - start)):
            size += len(command)
            if size > self.config.trailing_bytes:
                return entry_index
        return start


def members_dict(members: Members) -> dict[str, Any]:
    """Return a membership as a snapshot's header stores it: {id: [address, voter]}."""
    return {member.id: [member.address, member.voter] for member in members.all}


def members_of(meta: Any) -> Members:
    """The membership of a snapshot, from its header."""
    return Members.of(Member(server, row[0], bool(row[1])) for server, row in meta.members.items())


def base_of(meta: Any) -> SnapshotBase:
    """Return the log position and cluster settings in a snapshot's header."""
    return SnapshotBase(meta.index, meta.term, members_of(meta), meta.cluster_id)
