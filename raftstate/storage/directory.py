"""A server's Raft directory, and the proof that it still holds all that the server has acknowledged.

    journal/          the log, the term and the vote
    snapshots/        the state that precedes the log
    high-water-mark   how far the journal was durable

Each part has checksums. What is missing shows only in comparison with the other parts.
"""

import os.path
from collections.abc import Callable

from raftstate.errors import DataDamaged, JournalDamaged, JournalFailed, SnapshotDamaged
from raftstate.storage.disk import Disk
from raftstate.storage.high_water_mark import INTERVAL_S, START, HighWaterMark, Position
from raftstate.storage.journal import Journal
from raftstate.storage.journal_format import segment_name
from raftstate.storage.journal_recovery import Recovered, recover
from raftstate.storage.snapshots import SnapshotStore

JOURNAL, SNAPSHOTS, MARK = "journal", "snapshots", "high-water-mark"


def open_journal[J: Journal](
    disk: Disk, directory: str, snapshots: SnapshotStore, make: Callable[..., J], mark_interval_s: float = INTERVAL_S
) -> J:
    """Verify a Raft directory, and open its journal with `make`, which takes the arguments of `Journal`.

    Raises DataDamaged or NewerData, having changed nothing; or JournalFailed.
    """
    try:
        recovered = verify(disk, directory, snapshots)
    except OSError as error:
        raise JournalFailed(error) from error
    mark = HighWaterMark(disk, os.path.join(directory, MARK), mark_interval_s)
    return make(disk, os.path.join(directory, JOURNAL), recovered=recovered, mark=mark)


def verify(disk: Disk, directory: str, snapshots: SnapshotStore) -> Recovered:
    """Return the journal's contents, unless something durable is missing or changed. Raises DataDamaged, OSError."""
    journal = os.path.join(directory, JOURNAL)
    disk.make_dir(journal)
    try:
        recovered = recover(disk, journal)
        entries = recovered.state.entries
        first_index = entries[0][1] if entries else 0
        snapshot = snapshots.latest(first_index)
    except JournalDamaged as error:
        raise DataDamaged(f"{error.what} in {error.path} at byte {error.offset}") from error
    except SnapshotDamaged as error:
        raise DataDamaged(f"{error.what} in {error.where}") from error

    mark = HighWaterMark(disk, os.path.join(directory, MARK)).read()
    if mark is not None and recovered.end < mark:
        raise DataDamaged(_describe_loss(journal, recovered.end, mark))
    # A joining server can receive a snapshot before its journal's first sync ends, but then its mark shows that.
    if snapshot is not None and not entries and mark != START:
        raise DataDamaged(f"{journal} has no log, although there is a snapshot")
    if snapshot is None and first_index:
        raise DataDamaged(f"the log in {journal} begins at index {first_index}, and no snapshot covers the rest")
    return recovered


def _describe_loss(journal: str, end: Position, mark: Position) -> str:
    path = os.path.join(journal, segment_name(mark.segment))
    if end.segment < mark.segment:
        return f"{path} is missing or unreadable"
    return f"{path} is readable up to byte {end.offset}, but was synced up to byte {mark.offset}"
