"""A crash during bootstrap leaves either all of the initial entries or a disk that counts as empty."""

import random

import pytest

from node.server.membership.startup import bootstrap_entries, predates_elections
from raftstate.raft.core import Member, Members
from raftstate.raft.pysyncobj_adapter import prepare_log
from raftstate.storage.journal import Journal
from tests.support.raft.simdisk import SimCrash, SimDisk

FOUNDERS = Members.of(Member(name, f"{name}:8300") for name in ("a", "b", "c"))


def found(disk: SimDisk) -> None:
    journal = Journal(disk, "raft", entropy=random.Random(1).randbytes)
    prepare_log(journal, None, FOUNDERS, "id")
    group = journal.take_pending()
    assert group is not None
    group.sync()


@pytest.mark.parametrize("power_stays", [False, True])
@pytest.mark.parametrize("seed", range(40))
def test_a_crash_never_leaves_a_partial_bootstrap_that_looks_like_state(seed: int, *, power_stays: bool) -> None:
    steps = 0
    crashed = True
    while crashed:
        disk = SimDisk(random.Random(seed * 100 + steps))
        disk.crash_after(steps)
        try:
            found(disk)
            crashed = False
        except SimCrash:
            pass
        (disk.kill if power_stays else disk.crash)()
        journal = Journal(disk, "raft", entropy=random.Random(2).randbytes)
        entries = bootstrap_entries(journal)
        assert entries in (None, (FOUNDERS, "id"))
        assert entries is not None or predates_elections(journal)
        if not crashed:
            assert entries is not None, "what was synced is there"
        steps += 1


def test_a_server_that_has_followed_a_leader_counts_as_having_participated() -> None:
    journal = Journal(SimDisk(random.Random(1)), "raft", entropy=random.Random(1).randbytes)
    assert predates_elections(journal)
    prepare_log(journal, None, Members())
    assert predates_elections(journal)
    journal.setCurrentTerm(1, None)
    assert not predates_elections(journal)
    assert bootstrap_entries(journal) is None
