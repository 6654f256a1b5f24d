"""The limits of sessions, locks and keys, and which blocking queries their changes wake."""

from typing import Any

import pytest

from raftstate.model.levels import LEVEL
from raftstate.model.rows.catalog import Check
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from raftstate.state import kv_tables
from raftstate.state.kv import KEY_MAX, SMALL_TREE_KEYS_MAX
from raftstate.state.sessions import CHECKS_MAX, LOCK_DELAY_NS_MAX
from tests.support.state.log import Log, at_level

SECOND_NS = 1_000_000_000
CHECK_IDS = tuple(f"c{number}" for number in range(CHECKS_MAX + 1))


@pytest.fixture
def log() -> Log:
    log = Log()
    log.node("n1")
    return log


def create(id: str = "s1", **fields: Any) -> c.SessionCreate:
    return c.SessionCreate(Session(id, "n1", **fields))


def lose_lock(log: Log, key: str, delay_ns: int) -> None:
    for command in (create("lost", lock_delay=delay_ns), c.KVLock(key, b"", "lost"), c.SessionDestroy("lost")):
        log.do(command)


@pytest.mark.parametrize(
    ("accepted", "rejected"),
    [
        (create(lock_delay=0), create(lock_delay=-1)),
        (create(lock_delay=LOCK_DELAY_NS_MAX), create(lock_delay=LOCK_DELAY_NS_MAX + 1)),
        (create(node_checks=CHECK_IDS[:-1]), create(node_checks=CHECK_IDS)),
        (c.KVSet("k" * KEY_MAX), c.KVSet("k" * (KEY_MAX + 1))),
        (c.KVSet("k", flags=0), c.KVSet("k", flags=-1)),
        (c.KVUnlock("k", b"", "s1"), c.KVUnlock("k", b"", "")),
    ],
    ids=lambda command: command.tag(),
)
def test_limits(log: Log, accepted: c.Command, rejected: c.Command) -> None:
    for check_id in CHECK_IDS:
        log.do(c.RegisterCheck(Check("n1", check_id, status="passing")))
    log.refused(rejected)
    log.do(accepted)


@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize(
    ("query", "params"), [("session.info", {"id": "s1"}), ("session.list", {}), ("session.node", {"node": "n1"})]
)
def test_a_sessions_start_and_end_wake_its_readers(log: Log, query: str, params: Any, others: int) -> None:
    for number in range(others):
        log.do(create(f"other-{number}"))
    for command in (create(), c.SessionDestroy("s1")):
        before = log.ask(query, **params)
        assert set(log.apply(command).touched) & set(before.watch)
        assert log.ask(query, **params).index == log.index


def test_every_change_of_a_lock_wakes_its_readers(log: Log) -> None:
    assert Log().ask("kv.get", key="k").index == 1, "a blocking query with index 0 would never wait"
    log.do(create(lock_delay=0))
    lock = c.KVLock("k", b"", "s1")
    for command in (lock, c.KVUnlock("k", b"", "s1"), lock, c.SessionDestroy("s1"), c.KVDelete("k")):
        before = log.ask("kv.get", key="k")
        assert set(log.apply(command).touched) & set(before.watch), command


@pytest.mark.parametrize("delay_ns", [0, 1, 1000, 15 * SECOND_NS])
def test_for_older_servers_a_lock_delay_has_its_length_in_log_time(log: Log, delay_ns: int) -> None:
    at_level(log.machine, 6)
    lose_lock(log, "k", delay_ns)
    store = log.machine.store
    assert store.lock_delays.rows == ({"k": store.clock_us + delay_ns // 1000} if delay_ns else {})
    log.do(create())
    log.pass_time(14)
    assert log.do(c.KVLock("k", b"", "s1")) is (delay_ns < SECOND_NS)
    log.pass_time(1)
    assert log.do(c.KVLock("k", b"", "s1")) is True
    assert store.lock_delays.rows == {}


def test_a_lock_delay_lasts_until_it_is_ended_whatever_the_log_time(log: Log) -> None:
    lose_lock(log, "k", 15 * SECOND_NS)
    delay = (log.index, 15 * SECOND_NS)
    log.do(create())
    log.pass_time(3600)
    log.machine.restore(list(log.machine.snapshot()))
    log.do(c.EndLockDelays(((delay[0] - 1, delay[1]),)))
    assert log.do(c.KVLock("k", b"", "s1")) is False
    assert log.do(c.Txn((c.TxnKV("lock", "k", session="s1"),)))["Errors"]
    log.do(c.EndLockDelays((delay,)))
    assert log.do(c.KVLock("k", b"", "s1")) is True


def test_a_lock_delay_from_before_an_upgrade_still_holds(log: Log) -> None:
    at_level(log.machine, 6)
    lose_lock(log, "k", 15 * SECOND_NS)
    at_level(log.machine)
    log.do(create())
    assert log.do(c.KVLock("k", b"", "s1")) is False
    log.pass_time(15)
    assert log.do(c.KVLock("k", b"", "s1")) is True


@pytest.mark.parametrize("index", [63, 64, 65, 128])
def test_expired_delays_are_dropped_at_the_same_indexes_in_every_release(log: Log, index: int) -> None:
    at_level(log.machine, 6)
    lose_lock(log, "expired", 5 * SECOND_NS)
    lose_lock(log, "running", 6 * SECOND_NS)
    log.pass_time(5)
    log.index = index - 3
    lose_lock(log, "new", SECOND_NS)
    assert log.machine.store.lock_delays.rows.keys() - {"running", "new"} == ({"expired"} if index % 64 else set())
    assert len(log.machine.store.lock_delays.rows) >= 2


@pytest.mark.parametrize(
    ("prefix", "keep_prefix", "remaining"),
    [("", "b/", ["b/1"]), ("a/", "b/", ["b/1", "c/1"]), ("b/1", "b/", ["a/1", "b/1", "c/1"]), ("", "", [])],
)
def test_a_deleted_tree_spares_only_the_kept_prefix(log: Log, prefix: str, keep_prefix: str, remaining: Any) -> None:
    keys = ("a/1", "b/1", "c/1")
    for key in keys:
        log.do(c.KVSet(key))
    log.do(c.KVDeleteTree(prefix, keep_prefix))
    assert [key for key in keys if key in log.machine.store.kv.rows] == remaining


@pytest.mark.parametrize(("level", "tree_keys"), [(4, 1), (LEVEL, 1), (LEVEL, SMALL_TREE_KEYS_MAX + 1)])
def test_tombstones_of_either_kind_stay_bounded(monkeypatch: pytest.MonkeyPatch, level: int, tree_keys: int) -> None:
    monkeypatch.setattr(kv_tables, "TOMBSTONES_MAX", 2)
    log = Log(level)
    for tree in "abcd":
        log.do(c.Txn(tuple(c.TxnKV("set", f"{tree}/{number}") for number in range(tree_keys))))
        log.do(c.KVDeleteTree(f"{tree}/"))
        assert len(log.machine.store.kv_tombstones.rows) + len(log.machine.store.kv_tree_tombstones.rows) <= 2
        assert log.ask("kv.list", prefix=f"{tree}/").index == log.index
