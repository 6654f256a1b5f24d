"""Settings in the log: the newest entry counts, a truncated one does not, and a forced value until a later term."""

from raftstate.raft.core import Member, Members, RaftCore
from raftstate.raft.log_setting import LogSetting
from raftstate.raft.membership import Recovery
from raftstate.raft.pysyncobj_adapter import prepare_log
from tests.support.raft.memory import MemoryLog, MemorySnapshots
from tests.unit.raftstate.raft.support_core import CONFIG, THREE, Lone


def test_the_newest_entry_applies_until_it_is_truncated() -> None:
    setting = LogSetting(3, "a")
    setting.set(5, 1, "b")
    setting.set(8, 2, "c")
    assert (setting.value, setting.index) == ("c", 8)
    assert [setting.at(index) for index in (3, 4, 5, 7, 8, 99)] == ["a", "a", "b", "b", "c", "c"]
    assert not setting.truncate(9)
    assert setting.truncate(6)
    assert setting.value == "b"
    setting.truncate(1)
    assert setting.value == "a", "what the snapshot says stays"


def test_compaction_forgets_only_what_no_kept_index_needs() -> None:
    setting = LogSetting(0, "a")
    setting.set(5, 1, "b")
    setting.set(8, 1, "c")
    setting.compact(6)
    assert [setting.at(index) for index in (6, 8)] == ["b", "c"]


def test_a_forced_value_applies_until_an_entry_of_a_later_term() -> None:
    setting = LogSetting(0, "a")
    setting.force(4, "forced")
    setting.set(5, 4, "b")
    assert (setting.value, setting.forced) == ("forced", True)
    setting.set(6, 5, "c")
    assert (setting.value, setting.forced) == ("c", False)


def test_an_installed_snapshot_replaces_earlier_values() -> None:
    setting = LogSetting(0, "a")
    setting.set(5, 1, "b")
    setting.set(9, 1, "c")
    setting.reset(7, 2, "snapshot", keep_later=True)
    assert (setting.at(7), setting.value) == ("snapshot", "c")
    setting.reset(12, 2, "new", keep_later=False)
    assert setting.value == "new"


ALONE = Recovery(0, Members.of([Member("a", "a")]), "new")


def recovered(log: MemoryLog) -> RaftCore:
    """The only server of a lost majority that an operator lets go on."""
    node = Lone(log=log)
    return RaftCore(
        "a",
        log,
        MemorySnapshots(),
        lambda _index, _data: None,
        bootstrap=Members(),
        clock=lambda: node.now,
        rng=node.core._rng,
        config=CONFIG,
        recovery=ALONE,
    )


def elect(core: RaftCore, log: MemoryLog) -> None:
    core.tick()
    pending = log.take_pending()
    assert pending is not None
    pending.sync()
    core.synced()
    assert core.is_leader


def test_forced_members_elect_a_leader_that_writes_them_to_the_log() -> None:
    log = MemoryLog()
    prepare_log(log, None, THREE, "old")
    core = recovered(log)
    assert (core.members.voters, core.cluster_id) == (("a",), "new")
    elect(core, log)
    assert not core.memberships.forced
    pending = log.take_pending()
    assert pending is not None
    pending.sync()
    core.synced()
    assert core.commit == log.last_index

    # From then on the log says so, whatever the file of the recovery still says.
    again = recovered(log)
    assert (again.members.voters, again.cluster_id) == (("a",), "new")
    assert not again.memberships.forced
