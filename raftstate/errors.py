"""Errors of the replicated state. All derive from `RaftError`, and each message says what to do next."""


class RaftError(Exception):
    """Base class of every error that `raftstate` raises."""


class NotLeader(RaftError):
    """This server is not the leader; nothing was proposed, so a retry elsewhere is safe."""

    def __init__(self, leader: str | None = None) -> None:
        self.leader = leader
        hint = (
            f"the leader is {leader!r}: send the request there"
            if leader
            else "no leader is known yet: retry in a moment"
        )
        super().__init__(f"this server is not the raft leader; {hint}")


class UnknownOutcome(RaftError):
    """The command may or may not have been applied. Retry with the same request id: it is applied once."""


class TooBusy(RaftError):
    """A bounded queue is full; nothing was proposed. Try again after a short wait."""


class CommandTooLarge(RaftError):
    """The command exceeds the size limit; split it. Nothing was proposed."""


class NoQuorum(RaftError):
    """A read could not be confirmed by a quorum in time. Nothing was changed; retry, or read with mode `stale`."""


class Stopped(RaftError):
    """The replica has stopped and accepts no more work; use another server."""


class MembershipRefused(RaftError):
    """The membership change is not allowed, either temporarily or permanently; nothing was proposed."""


class TransferFailed(RaftError):
    """Leadership could not be transferred; this server is still the leader, or another was elected meanwhile."""


_RECOVER = (
    "if its peers are healthy, run `lictor operator raft recover -config FILE -node NAME` here and restart it, and "
    "it will fetch the state from them. Do not empty the directory by hand: the server would forget the votes it "
    "has cast"
)


class StateMissing(RaftError):
    """A directory holds no raft data."""


class StateDiverged(RaftError):
    """The leader's log contradicts what this server has committed: a disk lost synced writes or was rolled back."""

    def __init__(self, index: int, commit: int) -> None:
        super().__init__(
            f"the leader's log differs at index {index}, which is committed here (up to {commit}); this server is "
            "stopping to avoid serving a diverged state. Another server has probably lost writes, and this one may "
            "have their only copy. Save it with `lictor snapshot save -data-dir DIR FILE`, and then choose which "
            "state to keep: see docs/reference/recovery.md#diverged-servers"
        )


class RolledBack(RaftError):
    """A server leads as the only voter, although its cluster has another leader."""

    def __init__(self, leader: str) -> None:
        super().__init__(
            f"{leader} leads this cluster, but this server's disk lists no other voter, so it was rolled back to "
            "before the others joined; this server is stopping, and rejoins at its next start"
        )


class NewerData(RaftError):
    """A newer release has finalized its upgrade, so this one would misread or drop part of the data."""

    def __init__(self, path: str, level: int, supported: int) -> None:
        super().__init__(
            f"{path} needs feature level {level}, and this release supports {supported}: a newer release of Lictor "
            "has finalized its upgrade on this data. Nothing was changed on disk; install that release again"
        )


class DataDamaged(RaftError):
    """A server's Raft data lacks something that was durable, so the server must not vote with it."""

    def __init__(self, damage: str) -> None:
        self.damage = damage
        super().__init__(f"raft data is damaged: {damage}; nothing was changed on disk")


class JournalDamaged(RaftError):
    """A part of the journal that was once durable cannot be read back as written.

    `path` and `offset` (in bytes) locate the damage. The journal is not truncated, because that would lose
    acknowledged entries.
    """

    def __init__(self, path: str, offset: int, what: str) -> None:
        self.path, self.offset, self.what = path, offset, what
        super().__init__(
            f"raft journal is damaged: {what} in {path} at byte {offset}; nothing was changed on disk; {_RECOVER}"
        )


class JournalFailed(RaftError):
    """A write or sync of the journal failed, now or earlier, and the journal accepts no more writes.

    A failed fsync is never retried: the kernel may have dropped the pages, so a second call that succeeds would prove
    nothing. The server must stop, and be restarted once the disk is healthy.
    """

    def __init__(self, cause: BaseException | str) -> None:
        super().__init__(
            f"raft journal cannot be written ({cause}); this server is stopping: free up space or replace the disk, "
            "then restart it"
        )


class SnapshotDamaged(RaftError):
    """A snapshot file, or a stream in its format, is torn or fails its checksum."""

    def __init__(self, where: str, what: str, *, advice: str = f"nothing was changed on disk; {_RECOVER}") -> None:
        self.where, self.what = where, what
        super().__init__(f"snapshot is damaged: {what} in {where}; {advice}")
