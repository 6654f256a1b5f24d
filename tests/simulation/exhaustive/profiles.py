"""What each search may do. All faults at once would leave no time for depth."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Profile:
    """Election timeouts, heartbeats and partitions are always possible."""

    inputs: tuple[str, ...]
    """Further methods of `servers.Server`. With `time_out`, a leader may also step down."""
    delays: str | None = None
    """A message may arrive late, again or out of order if the name of its type contains this."""
    interrupts: bool = False
    """Whether an exchange may break off after any step, such as before a sync."""
    renews_lease: bool = True
    """Whether a leader may send heartbeats after all timeouts have passed, so that only some followers time out."""
    crashes_max: int = 0
    checks_recovery: bool = False
    term_max: int = 3
    index_max: int = 4
    round_max: int = 2
    time_share: int = 1


PROFILES = {
    # A late reply from the same leader's earlier term takes seven moves to do harm.
    "reads": Profile(("read", "time_out"), delays="Heartbeat", renews_lease=False, time_share=10),
    "votes": Profile(("write",), delays="Vote", crashes_max=1),
    "appends": Profile(("write", "time_out"), delays="Append"),
    "stalls": Profile(("stall", "read", "time_out"), delays="StallNotice"),
    "crashes": Profile(("write", "time_out"), interrupts=True, crashes_max=1, checks_recovery=True),
    "transfers": Profile(("transfer", "read"), delays=""),
    "members": Profile(("add_or_remove", "time_out"), checks_recovery=True, index_max=5),
    "snapshots": Profile(("write", "compact"), delays="Snapshot", crashes_max=1, term_max=2, round_max=4),
    "chunks": Profile(("compact",), interrupts=True, checks_recovery=True, term_max=1),
    "reconnects": Profile(("write", "reconnect"), checks_recovery=True, term_max=2, round_max=3),
}
