"""Deleting a tree by cutting it out behaves like deleting its keys one by one."""

import random
from functools import partial
from itertools import product

import pytest

from raftstate.model.rows.kv import RESERVED_PREFIX, Session
from raftstate.state import commands as c
from raftstate.state import kv, kv_tables, ordered_rows
from raftstate.state.machine import StateMachine
from tests.support.state.log import Log

NAMES = ["".join(letters) for length in (1, 2, 3) for letters in product("Aab", repeat=length)]
QUERIES = [("kv.get", {"key": name}) for name in NAMES] + [("kv.list", {"prefix": name}) for name in ("", *NAMES)]


def random_command(rng: random.Random) -> c.Command:
    key = rng.choice(NAMES)
    tree = key[: rng.randint(1, 2)]
    rewrite = (c.TxnKV("delete-tree", tree), c.TxnKV("set", key, b"new"))
    others = (
        c.KVDelete(key),
        c.KVLock(key, b"", "s"),
        c.KVDeleteTree(tree, rng.choice(("", *NAMES))),
        c.KVDeleteTree("", RESERVED_PREFIX),
        c.Txn(rewrite),
        c.Txn((*rewrite, *rewrite, c.TxnKV("get", "missing"))),
    )
    return rng.choice(others) if rng.random() < 0.25 else c.KVSet(key, rng.randbytes(2))


@pytest.mark.parametrize("seed", range(4))
def test_readers_and_watchers_cannot_tell_the_difference(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordered_rows, "BLOCK_ROWS_MAX", 3)
    monkeypatch.setattr(kv, "SMALL_TREE_KEYS_MAX", 1)
    monkeypatch.setattr(kv_tables, "TOMBSTONES_MAX", 2 if seed % 2 else 1000)
    rng = random.Random(seed)
    cutting, plain = Log(), Log(level=4)
    for log in (cutting, plain):
        log.node("n")
        log.do(c.SessionCreate(Session(id="s", node="n")))
    woken: set[int] = set()
    results = [cutting.ask(name, **params) for name, params in QUERIES]
    for number, result in enumerate(results):
        cutting.watches.listen(result.watch, partial(woken.add, number))
    for _ in range(200):
        command = random_command(rng)
        woken.clear()
        assert cutting.do(command) == plain.do(command)
        table = cutting.machine.store.kv
        table.removed.reclaim()
        assert table.by_session == plain.machine.store.kv.by_session
        assert len(table.rows) == len(list(table.rows))
        for number, (name, params) in enumerate(QUERIES):
            old, new = results[number], cutting.ask(name, **params)
            assert new.value == plain.ask(name, **params).value
            assert new.index >= old.index
            assert new.value == old.value or (number in woken and new.index == cutting.index)
            results[number] = new
    assert not plain.machine.store.kv_tree_tombstones.rows, "older servers could not store them"


def test_a_large_tree_leaves_one_tombstone_and_its_rows_for_later() -> None:
    log = Log()
    for key in ("other", *(f"tree/{number}" for number in range(2000))):
        log.do(c.KVSet(key, b""))
    before = log.machine.snapshot(), log.machine.digest()
    assert log.apply(c.KVDeleteTree("tree/")).touched == {("kv-tree", "tree/")}
    assert log.ask("kv.list", prefix="other").index == 1
    after = log.machine.snapshot(), log.machine.digest()
    assert len(list(iter(log.machine.store.kv.removed.reclaim, False))) > 3
    assert log.machine.digest() == after[1]
    for snapshot, digest in (before, after):
        copy = StateMachine()
        copy.restore(snapshot)
        assert copy.digest() == digest
