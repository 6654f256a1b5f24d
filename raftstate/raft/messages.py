"""The raft messages: fixed schemas, MessagePack arrays, no `pickle`.

Every reply carries its sender's term, so that a stale reply can be dropped and a stale leader learns that it is stale
(pysyncobj's `next_node_idx` has no term). `round` is the leader's own counter; a follower only echoes it.

Names and meanings follow the Raft paper (Ongaro, Ousterhout 2014), Ongaro's thesis 6.4 (ReadIndex), 9.6 (PreVote)
and 3.10 (TimeoutNow).
"""

from typing import Annotated

import msgspec

from raftstate.errors import RaftError

Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A term, log index, round or chunk number."""
NO_ROUND = 0
"""Confirms nothing. The reply to a message of an older term must have it: rounds restart in each term, and the sender
may lead again by now, and would take its old round for a new one."""
NO_CHUNK = 1 << 62
"""The chunk number of a check. It is beyond any window, so the follower only replies with the chunk that it needs."""


class BadMessage(RaftError):
    """A peer sent bytes that are not a raft message of this version; close that connection."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    term: Count


class PreVote(_Message, frozen=True, tag=1):
    """Asks whether the receiver would vote for the sender in `term`. It changes no server's state."""

    last_index: Count
    last_term: Count


class PreVoteReply(_Message, frozen=True, tag=2):
    """The reply to a `PreVote`. `term` is the requested term if it is granted, and otherwise the sender's own."""

    granted: bool


class RequestVote(_Message, frozen=True, tag=3):
    """Asks for a vote. `transfer` is set if the leader requested this election, and overrides leader stickiness."""

    last_index: Count
    last_term: Count
    transfer: bool = False


class VoteReply(_Message, frozen=True, tag=4):
    granted: bool


class Heartbeat(_Message, frozen=True, tag=5):
    """The leader is alive. `commit` never exceeds what the receiver is known to have."""

    commit: Count
    round: Count


class HeartbeatReply(_Message, frozen=True, tag=6):
    """The reply to a `Heartbeat`. It promises nothing about the sender's disk, so it does not wait for a sync."""

    round: Count


class AppendEntries(_Message, frozen=True, tag=7):
    """Replicates the entries that directly follow `prev_index`. Each entry is (term, command)."""

    prev_index: Count
    prev_term: Count
    commit: Count
    round: Count
    entries: tuple[tuple[Count, bytes], ...] = ()


class AppendReply(_Message, frozen=True, tag=8):
    """On success, everything up to `match` is durable here and equal to the leader's log.

    On failure, `prev_index` did not match; the logs may agree at `hint_index`, whose term here is `hint_term`.
    """

    round: Count
    success: bool
    match: Count
    prev_index: Count = 0
    hint_index: Count = 0
    hint_term: Count = 0


class InstallSnapshot(_Message, frozen=True, tag=9):
    """One chunk of the snapshot at (`index`, `snapshot_term`). `members` is the encoded membership at `index`."""

    index: Count
    snapshot_term: Count
    members: bytes
    chunk: Count
    last: bool
    round: Count
    data: bytes
    cluster_id: str = ""


class SnapshotReply(_Message, frozen=True, tag=10):
    """`next_chunk` is the chunk that the follower needs. `done` is set once the snapshot is durable and restored."""

    index: Count
    next_chunk: Count
    done: bool
    round: Count


class TimeoutNow(_Message, frozen=True, tag=11):
    """Leadership transfer: campaign immediately."""


class StallNotice(_Message, frozen=True, tag=12):
    """The sender runs, but its event loop is held; see `stalls.py`. `leads`: whether it is the leader of `term`."""

    leads: bool


Message = (
    PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | Heartbeat
    | HeartbeatReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
    | StallNotice
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Return the wire form of a message."""
    return _encoder.encode(message)


def decode_message(data: bytes) -> Message:
    """Parse a message from a peer. Raises BadMessage."""
    try:
        return _decoder.decode(data)
    except (ValueError, RecursionError) as error:
        raise BadMessage(
            f"raft peer sent a malformed message ({error}); upgrade the servers to the same version"
        ) from None
