"""Parts of a simulated server: its tuning, its planted bugs, its sockets and its journal."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from raftstate.raft.core import RaftConfig, RaftCore
from raftstate.raft.restore import LogRestore
from raftstate.storage.directory import open_journal
from raftstate.storage.journal import Journal
from tests.simulation.referee import Referee
from tests.support.raft.machine import RegisterMachine
from tests.support.raft.simdisk import SimDisk


@dataclass
class Bugs:
    """What a planted bug replaces; the defaults are the real thing."""

    core: type[RaftCore] = RaftCore
    machine: Callable[[], Any] | None = None
    """None: a small machine or the real one, as the seed has it."""
    disk: type[SimDisk] = SimDisk
    restore: type[LogRestore] = LogRestore
    open_journal: Callable[..., Any] = partial(open_journal, mark_interval_s=0.0)  # noqa: RUF009
    """The high-water mark follows every sync, so that all damage is detectable, and any false alarm shows."""


@dataclass
class Tuning:
    """What a seed draws for all its servers."""

    config: RaftConfig = field(default_factory=RaftConfig)
    machine: Callable[[], Any] = RegisterMachine
    snapshot_entries: int = 40
    segment_bytes: int = 4096
    sync_s: float = 0.001
    sync_jitter: float = 1.0
    """At 1, a sync takes from 0.3 to 1.3 times `sync_s`. A throttled volume varies much less."""
    stall: float = 0.01
    """Chance that a sync takes up to half a second."""
    kills: float = 0.0
    """Share of the crashes in which the process dies and the power stays: what was not synced is read back."""
    waits: bool = False
    """Whether a server may wait for its disk in the turn in which it asked."""


class Socket:
    """Where one life of a server is plugged into its disk.

    After a crash the dead life's iterators are finalized whenever Python's collector gets to them; they must not
    reach the disk then, least of all at a time that no seed decides.
    """

    def __init__(self, disk: SimDisk) -> None:
        self._disk: SimDisk | None = disk

    def pull(self) -> None:
        self._disk = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name) if self._disk is not None else lambda *_: ()


class WatchedJournal(Journal):
    """The real journal; the referee sees each entry as it is added."""

    referee: Referee
    server: str

    def add(self, command: bytes, idx: int, term: int) -> None:
        before = self[-1] if len(self) else None
        self.referee.entry_added(self.server, before, command, idx, term)
        super().add(command, idx, term)
