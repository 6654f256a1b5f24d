"""Lock delays and the age of request IDs are measured on the servers' monotonic clocks."""

import asyncio
from typing import Any

import pytest

from node.backend.protocol.wire import encode_command
from node.server.duties import request_expiry
from node.server.duties.lock_delays import CLEANUP_INTERVAL_S, LockDelayTimers
from raftstate.model.rows.kv import Session
from raftstate.state import commands as c
from raftstate.state import requests
from raftstate.state.lock_delays import DelayedKeys
from tests.support.state.log import Log
from tests.support.timing.virtual_time import in_virtual_time


class Replica(Log):
    is_leader = False

    @property
    def applied_index(self) -> int:
        return self.index

    async def write(self, command: c.Command) -> Any:
        assert self.is_leader
        return self.do(command)

    def lose_lock(self) -> None:
        self.node("n1")
        for id in ("old", "new"):
            self.do(c.SessionCreate(Session(id, "n1", lock_delay=15_000_000_000)))
        self.do(c.KVLock("k", b"", "old"))
        self.do(c.SessionDestroy("old"))


@pytest.mark.parametrize("lock", [c.KVLock("k", b"", "new"), c.Txn((c.TxnKV("lock", "k", session="new"),))])
@in_virtual_time
async def test_a_new_leader_ends_a_lock_delay_after_exactly_its_length(lock: c.Command) -> None:
    replica = Replica()
    timers = LockDelayTimers(replica, replica.write)
    replica.lose_lock()
    await asyncio.sleep(14.9)
    replica.is_leader = True
    for expected in (False, True):
        await timers.before_lock(encode_command(lock))
        replica.do(lock)
        assert (replica.machine.store.kv.rows["k"].session == "new") is expected
        await asyncio.sleep(0.2)


@in_virtual_time
async def test_a_delay_from_a_snapshot_has_its_full_length_and_leaves_nothing() -> None:
    replica = Replica()
    replica.is_leader = True
    replica.lose_lock()
    timers = LockDelayTimers(replica, replica.write)
    job = asyncio.create_task(timers.run())
    await asyncio.sleep(14.9)
    assert list(replica.machine.store.of(DelayedKeys).rows) == ["k"]
    await asyncio.sleep(3 * CLEANUP_INTERVAL_S)
    assert not replica.machine.store.of(DelayedKeys).rows
    assert not timers._applied_at
    job.cancel()


@in_virtual_time
async def test_a_request_id_is_kept_for_ten_minutes_across_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "REQUESTS_MIN", 1)
    monkeypatch.setattr(request_expiry, "REQUESTS_MIN", 1)
    replica = Replica()
    job = asyncio.create_task(request_expiry.expire_requests(replica, replica.write))
    for id in ("first", "second"):
        replica.apply(c.KVSet("k"), id)
    await asyncio.sleep(300)
    replica.is_leader = True
    for id in ("third", "fourth"):
        replica.apply(c.KVSet("k"), id)
    await asyncio.sleep(299)
    assert len(replica.machine.store.requests.rows) == 4
    await asyncio.sleep(2)
    assert list(replica.machine.store.requests.rows) == ["third", "fourth"]
    job.cancel()
