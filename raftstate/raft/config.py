"""Timings and limits of the Raft core."""

from dataclasses import dataclass


@dataclass(frozen=True)
class RaftConfig:
    """All times are in seconds and all sizes in bytes.

    The lease relies on leader stickiness: no voter helps to elect a new leader within `election_timeout_min_s` of
    hearing from the current leader. A leader that a quorum has heard from since `t` is therefore the only leader
    until `t + election_timeout_min_s`, minus the possible clock drift.
    """

    heartbeat_s: float = 0.06
    election_timeout_min_s: float = 0.35
    election_timeout_max_s: float = 0.65
    clock_drift: float = 0.2
    """The fraction of the minimum election timeout that the lease gives up to allow for clock drift."""
    commit_notice_s: float = 0.004
    """How long the leader waits for an append to carry a new commit index, before it sends the index in a heartbeat.
    """
    lone_restart_wait_s: float = 0.0
    """How long an only voter listens for a leader after a restart: its disk may predate the other servers."""
    command_bytes_max: int = 576 * 1024
    """The largest KV value (512 KiB, as in Consul) plus its envelope."""
    proposals_max: int = 4096
    proposal_bytes_max: int = 32 * 1024 * 1024
    """Limits on writes that wait for a quorum; beyond them, `propose` raises TooBusy."""
    append_bytes_max: int = 256 * 1024
    """Entries are batched up to this size; a larger entry is sent alone."""
    append_entries_max: int = 512
    inflight_messages_max: int = 64
    inflight_entries_max: int = 4096
    """Limits the entries that a follower receives at once.

    The follower handles them all in one loop iteration, and needs microseconds for each.
    """
    inflight_bytes_max: int = 4 * 1024 * 1024
    snapshot_chunks_inflight: int = 4
    check_after_rounds: int = 3
    """After this many replies to heartbeats, and none to the data in flight, a check is sent (see `progress.py`)."""
    apply_batch: int = 128
    apply_bytes: int = 256 * 1024
    """How many entries and bytes are applied before yielding to the loop. A larger entry is applied alone."""
    apply_s: float = 0.02
    """No further entry is applied after this long. Entries of the same size can differ in cost a hundredfold."""
    trailing_entries: int = 2048
    """Entries kept after a snapshot is taken, so that a slightly lagging follower needs no snapshot."""
    trailing_bytes: int = 16 * 1024 * 1024
    """The maximum total size of the trailing entries, which are held in memory and may each be large."""
    learner_lag_max: int = 64
    """A learner that is this close to the leader's commit index becomes a voter."""

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_s * 2 < self.election_timeout_min_s < self.election_timeout_max_s:
            raise ValueError(
                "raft timings: need 2 * heartbeat_s < election_timeout_min_s < election_timeout_max_s; "
                f"got {self.heartbeat_s}, {self.election_timeout_min_s}, {self.election_timeout_max_s}"
            )

    @property
    def lease_s(self) -> float:
        """How long a leader may rely on a quorum's response, counted from before it sent the request."""
        return self.election_timeout_min_s * (1.0 - self.clock_drift)
