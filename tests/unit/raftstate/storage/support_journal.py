"""Shared helpers for tests of the journal."""

from raftstate.storage.journal import Journal
from tests.support.raft.simdisk import SimDisk


def journal(disk: SimDisk, **options: int) -> Journal:
    return Journal(disk, "/raft", entropy=bytes, **options)


def filled(disk: SimDisk, entries: int = 10, **options: int) -> Journal:
    log = journal(disk, **options)
    for index in range(1, entries + 1):
        log.add(b"command %d" % index, index, 1)
        sync(log)
    return log


def sync(log: Journal) -> None:
    pending = log.take_pending()
    assert pending is not None
    pending.sync()
