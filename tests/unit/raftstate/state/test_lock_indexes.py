"""A key's ``LockIndex`` never falls across a restore."""

import pytest

from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from raftstate.state.lock_indexes import LockIndexFloors
from tests.support.state.log import Log


def with_sessions(level: int = 9) -> Log:
    log = Log(level)
    log.node("n1")
    for id in ("a", "b"):
        log.do(c.SessionCreate(Session(id, "n1")))
    return log


def lock_and_release(log: Log, times: int) -> None:
    for _ in range(times):
        assert log.do(c.KVLock("k", b"", "b"))
        assert log.do(c.KVUnlock("k", b"", "b"))


def lock_index(log: Log) -> int:
    return log.ask("kv.get", key="k").value.lock_index


@pytest.mark.parametrize("saved_locks", [0, 1], ids=["the backup lacks the key", "the backup has it"])
@pytest.mark.parametrize("restores", [1, 2])
def test_the_next_holder_gets_a_higher_value(saved_locks: int, restores: int) -> None:
    log = with_sessions()
    lock_and_release(log, saved_locks)
    backup = log.backup()
    lock_and_release(log, 5 - saved_locks)
    for _ in range(restores):
        log.restore(backup)
    assert (log.ask("kv.get", key="k").value is not None) == bool(saved_locks)
    assert log.do(c.KVLock("k", b"", "a"))
    assert lock_index(log) == 6
    assert not log.machine.store.of(LockIndexFloors).rows


def test_a_removed_key_continues_after_a_plain_write_and_a_snapshot() -> None:
    log = with_sessions()
    backup = log.backup()
    lock_and_release(log, 3)
    log.restore(backup)
    follower = Log()
    follower.machine.restore(log.backup())
    follower.index = log.index
    for server in (log, follower):
        assert server.do(c.Txn((c.TxnKV("set", "k"), c.TxnKV("lock", "k", session="unknown"))))["Errors"]
        server.do(c.KVSet("k", b"value"))
        assert lock_index(server) == 3
    assert follower.machine.digest() == log.machine.digest()


@pytest.mark.parametrize(("last_holder", "expected"), [("", 1), ("a", 2), ("b", 3)])
def test_a_session_that_gets_its_lock_back_shares_no_value_with_another(last_holder: str, expected: int) -> None:
    log = with_sessions()
    log.do(c.KVLock("k", b"", "a"))
    backup = log.backup()
    if last_holder:
        log.do(c.KVUnlock("k", b"", "a"))
        log.do(c.KVLock("k", b"", last_holder))
    log.restore(backup)
    assert log.ask("kv.get", key="k").value.session == "a"
    assert lock_index(log) == expected


def test_a_higher_value_in_the_backup_stays() -> None:
    log = with_sessions()
    lock_and_release(log, 4)
    backup = log.backup()
    log.do(c.KVDelete("k"))
    lock_and_release(log, 1)
    log.restore(backup)
    assert lock_index(log) == 4


def test_servers_restore_like_the_last_release_until_the_upgrade_is_finalized() -> None:
    log = with_sessions(level=8)
    lock_and_release(log, 1)
    backup = log.backup()
    digest = log.machine.digest()
    lock_and_release(log, 2)
    log.do(c.KVLock("newer", b"", "a"))
    log.restore(backup)
    assert log.machine.digest() == digest
