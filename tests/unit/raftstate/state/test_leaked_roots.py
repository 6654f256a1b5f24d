"""The steps that replace leaked roots, and what a restore keeps."""

from raftstate.model.rows.certificates import CARoot
from raftstate.state import commands as c
from raftstate.state.certificate_authority import ROOTS_MAX
from raftstate.state.leaked_roots import predates_leak, root_leak
from tests.support.state.log import Log


def add(name: str) -> c.AddCARoot:
    return c.AddCARoot(CARoot(name, "root", "pem"), f"key of {name}".encode())


def cluster(domain: str = "one.consul") -> Log:
    log = Log()
    log.do(c.SetCAConfig(trust_domain=domain))
    log.do(add("first"))
    return log


def advance(log: Log) -> None:
    leak = root_leak(log.machine.store)
    assert leak is not None
    assert log.do(c.AdvanceRootLeak(leak.modify_index))


def leak(log: Log, name: str) -> None:
    log.do(c.ReplaceLeakedRoots(add(name)))
    advance(log)
    advance(log)


def state(log: Log) -> tuple[list[str], str]:
    ids = [root.id for root in log.ask("connect.roots").value.roots]
    assert log.machine.store.sealed_keys.rows.keys() == set(ids)
    return ids, log.ask("connect.root_leak").value


def test_a_second_leak_includes_the_first_ones_new_root_and_outdates_its_steps() -> None:
    log = cluster()
    log.do(c.ReplaceLeakedRoots(add("second")))
    first_index = log.machine.store.index
    log.do(c.ReplaceLeakedRoots(add("third")))
    assert not log.do(c.AdvanceRootLeak(first_index))
    assert state(log) == (["third", "second", "first"], "renewing")
    log.do(add("ordinary"))
    advance(log)
    assert state(log) == (["ordinary", "third"], "dropping")
    advance(log)
    assert state(log) == (["ordinary", "third"], "")


def test_the_limit_on_roots_does_not_block_it() -> None:
    log = cluster()
    for number in range(ROOTS_MAX - 1):
        log.do(add(f"root-{number}"))
    leak(log, "new")
    assert state(log) == (["new"], "")


def test_no_backup_brings_back_a_root_from_before_the_leak() -> None:
    log = cluster()
    backups = [Log().backup(), log.backup()]
    log.do(add("second"))
    log.do(c.RetireCARoot("first"))
    leak(log, "third")
    backups.append(log.backup())
    log.do(c.ReplaceLeakedRoots(add("fourth")))
    backups.append(log.backup())
    log.restore(backups[1])
    assert state(log) == (["fourth", "third"], "renewing")
    advance(log)
    advance(log)
    for backup in backups:
        log.restore(backup)
        assert state(log) == (["fourth"], "")
        assert log.ask("connect.roots").value.trust_domain == "one.consul"


def test_other_backups_bring_their_own_roots() -> None:
    log = cluster()
    leak(log, "second")
    after_first_leak = log.backup()
    log.do(add("ordinary"))
    log.restore(after_first_leak)
    assert state(log) == (["second"], "")

    leak(log, "third")
    rebuilt = Log()
    for backup, expected in ((after_first_leak, "second"), (log.backup(), "third"), (after_first_leak, "third")):
        rebuilt.restore(backup)
        assert state(rebuilt) == ([expected], "")

    log.restore(cluster("two.consul").backup())
    assert state(log) == (["first"], "")


def test_a_foreign_backup_does_not_make_the_cluster_forget_the_leak() -> None:
    log = cluster()
    before = log.backup()
    leak(log, "second")
    after = log.backup()
    other = cluster("two.consul")
    leak(other, "theirs")
    log.restore(other.backup())
    assert state(log) == (["theirs"], "")
    for backup, has_leaked in ((before, True), (after, False), (other.backup(), False)):
        saved = Log()
        saved.restore(backup)
        assert predates_leak(saved.machine.store, log.machine.store) is has_leaked
    for own in (after, before):
        log.restore(own)
        assert state(log) == (["second"], "")
