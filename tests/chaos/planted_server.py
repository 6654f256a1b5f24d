"""A server with a planted bug: ``python -P planted_server.py BUG agent -config FILE -node NAME``.

With or without the bug, unsynced writes are buffered in this process, so ``kill -9`` loses them just as a power
failure would lose the kernel's cache.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import raftstate.storage.disk
from raftstate.raft.core import RaftCore
from raftstate.state.machine import Applied, StateMachine
from raftstate.storage.disk_aio import DiskAio, SyncDone
from raftstate.storage.journal_writer import Writer

NONE = "none"


class PowerCutFiles:
    """Stands where `raftstate.storage.disk` expects ``os``: writes stay here until their file is synced or closed."""

    def __init__(self) -> None:
        self._cached: dict[int, list[tuple[int, bytes]]] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def pwrite(self, fd: int, data: memoryview, offset: int) -> int:
        """Remember; nothing reaches the file yet."""
        self._cached.setdefault(fd, []).append((offset, bytes(data)))
        return len(data)

    def write_back(self, fd: int) -> None:
        """Have the file hold what was written to it."""
        for offset, data in self._cached.pop(fd, ()):
            while data:
                written = os.pwrite(fd, data, offset)
                data, offset = data[written:], offset + written

    def fdatasync(self, fd: int) -> None:
        """Write what is remembered; a kill does not take it back."""
        self.write_back(fd)
        os.fdatasync(fd)

    def ftruncate(self, fd: int, length: int) -> None:
        """As the system's, on all that was written."""
        self.write_back(fd)
        os.ftruncate(fd, length)

    def close(self, fd: int) -> None:
        """Write back, which the kernel may do at any time."""
        self.write_back(fd)
        os.close(fd)


def skip_the_fsync() -> None:
    """The journal does not wait for the disk.

    It also keeps its first segment. Closing that would write it back, and the servers would notice their loss before
    the checker could.
    """

    def pretend(self: DiskAio, fd: int, done: SyncDone) -> None:
        asyncio.get_running_loop().call_soon(done, None)

    raftstate.storage.disk.sync_data = lambda fd: None
    Writer._needs_segment = lambda self: self._header is None  # type: ignore[method-assign]
    DiskAio.sync = pretend  # type: ignore[method-assign]


def ack_before_quorum() -> None:
    """The leader commits what it alone holds."""

    def advance_commit(self: RaftCore) -> None:
        if self.last_term == self.term:
            self._set_commit(self.last_index)

    RaftCore._advance_commit = advance_commit  # type: ignore[method-assign]


def stale_leader_reads() -> None:
    """Whoever believes that it leads answers default reads, and nothing makes it doubt that."""
    RaftCore.lease_valid = lambda self: self.is_leader  # type: ignore[method-assign]
    RaftCore._last_quorum_contact = lambda self, now, with_notices=False: now  # type: ignore[method-assign]


def apply_a_retry_twice() -> None:
    """The state machine forgets which requests it has applied."""
    apply = StateMachine.apply

    def forgetful(self: StateMachine, index: int, data: bytes) -> Applied:
        for request_id in list(self.store.requests.rows):
            self.store.requests.remove(request_id)
        return apply(self, index, data)

    StateMachine.apply = forgetful  # type: ignore[method-assign]


def apply_remote_writes_locally() -> None:
    """A write for another datacenter is applied in this one, as by a server that ignores the datacenter."""
    from node.multicluster.links.backend import RemoteBackend

    async def apply(self: RemoteBackend, command: Any, **options: Any) -> Any:
        return await self._home("").apply(command, **options)

    RemoteBackend.apply = apply  # type: ignore[method-assign]


def break_pysyncobj(bug: str) -> None:
    """Disable one of the library's decisions."""
    sys.path.append(str(Path(__file__).parents[2]))
    from tests.support.raft import broken_lines

    getattr(broken_lines, bug).plant()


LIBRARY_BUGS = {
    bug: partial(break_pysyncobj, bug) for bug in ("COUNTS_NO_VOTE", "APPENDS_NOTHING", "COMMITS_NOTHING")
}
WRONG_DATACENTER = "apply remote writes locally"
FEDERATION_BUGS = {WRONG_DATACENTER: apply_remote_writes_locally}
BUGS: dict[str, Callable[[], None]] = {
    NONE: lambda: None,
    "skip the fsync": skip_the_fsync,
    "acknowledge before a quorum": ack_before_quorum,
    "default read from a stale leader": stale_leader_reads,
    "apply a retry twice": apply_a_retry_twice,
}


def program(bug: str = NONE) -> tuple[str, ...]:
    """Return the command of such a server, for a :class:`cli.local.cluster.supervisor.Supervisor`."""
    return (sys.executable, "-P", __file__, bug)


def main(arguments: list[str]) -> int:
    """Plant the bug named first, then be `lictor` with the rest."""
    from cli.main import main as lictor

    files = PowerCutFiles()
    raftstate.storage.disk.os = files  # type: ignore[assignment, attr-defined]
    sync_beside = DiskAio.sync

    def written_and_synced(self: DiskAio, fd: int, done: SyncDone) -> None:
        files.write_back(fd)
        sync_beside(self, fd, done)

    DiskAio.sync = written_and_synced  # type: ignore[method-assign]
    (BUGS | FEDERATION_BUGS | LIBRARY_BUGS)[arguments[0]]()
    return lictor(arguments[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
