"""A server that falls behind hands its reads, waits and streams to the leader, and takes them back."""

import asyncio
import time
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest

from node.backend.interface import ViewEvent
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.errors import Busy, NoLeader, TimedOut, Unreachable
from node.server.backend import backend as module
from node.server.backend.backend import POLL_S, ServerBackend
from node.server.backend.handed_over_streams import RETRY_S
from node.server.backend.lag_monitor import BEHIND_AFTER_S, INTERVAL_S, LEADER_SEARCH_S
from raftstate.errors import RaftError
from raftstate.model.wire import to_msgpack
from raftstate.state.machine import StateMachine
from tests.support.timing.virtual_time import in_virtual_time

NOTICED_S = 2 * INTERVAL_S + BEHIND_AFTER_S + 0.1


class Follower:
    """A server's backend, and in one object its replica, its state, its route and the leader."""

    is_leader = False

    def __init__(self, *, leader_index=5, has_own_data=True):
        self.applied_index = 5
        self.leader_index = leader_index
        self.leader = "s1"
        self.seen_index = 0
        self.error = None
        self.is_omitted = False
        self.waits = []
        self.reads = self
        self.source = self
        self.machine = StateMachine()
        seen = SimpleNamespace(required_for=lambda name: self.seen_index)
        parts = (self, self, self, SimpleNamespace(seen=seen), None, None)
        self.backend = ServerBackend(*parts, remote=None, node="s2", datacenter="dc1", has_own_data=has_own_data)
        self.lag = self.backend.lag

    async def wait_applied(self, index, timeout_s):
        if self.applied_index < index:
            await asyncio.sleep(timeout_s)
            raise RaftError("timed out")

    async def barrier(self, mode, timeout_s=5):
        return SimpleNamespace(index=self.applied_index, known_leader=True, last_contact_ms=7)

    def start(self, name, params):
        return SimpleNamespace(index=self.applied_index, value=None, is_large=False)

    async def park(self, name, params, min_index, wait_s):
        await asyncio.sleep(wait_s)

    async def subscribe(self, name, params):
        yield ViewEvent(self.applied_index, True, {"from": "own"})
        await asyncio.Event().wait()

    async def run(self, locally, forward, *, timeout_s, write):
        assert not write
        return await forward(await self.connection(timeout_s), timeout_s)

    async def connection(self, timeout_s):
        if self.error:
            raise self.error
        return self

    async def call(self, method, body, timeout_s):
        request = decode(body, QueryRequest)
        assert request.forwarded
        if request.min_index:
            assert timeout_s > request.wait_s
            self.waits.append((request.min_index, request.wait_s))
        value = msgspec.Raw(to_msgpack(None))
        return encode(QueryReply(self.leader_index, self.leader_index, True, 0, value, is_omitted=self.is_omitted))

    async def stream(self, method, body):
        yield to_msgpack((self.leader_index, True, {"from": "leader"}, ()))
        await asyncio.Event().wait()

    async def fall_behind(self):
        self.leader_index = self.applied_index + 1
        await asyncio.sleep(NOTICED_S)

    async def stale_index(self, query="kv.get"):
        return (await self.backend.query(query, mode="stale")).index

    async def waited_s(self, wait_s):
        start = time.monotonic()
        await self.backend.wait_for_change("kv.get", {}, 6, wait_s)
        return round(time.monotonic() - start, 1)


@asynccontextmanager
async def starting(server):
    monitor = asyncio.create_task(server.lag.run())
    try:
        yield server
        assert not monitor.done()
    finally:
        monitor.cancel()
        await asyncio.wait([monitor])


@asynccontextmanager
async def following():
    async with starting(Follower()) as server:
        await asyncio.sleep(0)
        yield server


@in_virtual_time
async def test_a_starting_server_serves_the_leaders_state_until_it_has_caught_up():
    async with starting(Follower(leader_index=9)) as server:
        events = server.backend.subscribe("kv.get")
        index, event = await asyncio.gather(server.stale_index(), anext(events))
        assert (index, event.index) == (9, 9)
        with pytest.raises(TimedOut, match="still copying"):
            await server.lag.require_serving()
        server.applied_index = 9
        await server.lag.require_serving()
        await events.aclose()


@pytest.mark.parametrize("has_own_data", [True, False])
@in_virtual_time
async def test_a_starting_server_without_a_leader_serves_only_data_that_it_has_started_with(has_own_data):
    server = Follower(has_own_data=has_own_data)
    server.leader = None
    server.error = NoLeader()
    async with starting(server):
        assert not server.lag.may_serve
        await asyncio.sleep(LEADER_SEARCH_S + 0.1)
        assert server.lag.may_serve == has_own_data


@in_virtual_time
async def test_a_short_delay_is_no_lag_and_a_long_one_ages_the_state():
    async with following() as server:
        await asyncio.sleep(INTERVAL_S * 1.5)
        server.leader_index = 6
        await asyncio.sleep(INTERVAL_S * 0.5 + BEHIND_AFTER_S - 0.1)
        assert (server.lag.is_behind, server.lag.age_ms(7)) == (False, 7)
        await asyncio.sleep(0.2)
        assert server.lag.hands_over
        assert server.lag.age_ms(7) == pytest.approx((INTERVAL_S + BEHIND_AFTER_S + 0.1) * 1000, abs=1.5)
        assert server.lag.age_ms(60_000) == 60_000
        server.applied_index = 6
        await asyncio.sleep(NOTICED_S)
        assert not server.lag.is_behind


@in_virtual_time
async def test_a_server_is_cut_off_by_an_unreachable_leader_but_not_by_a_busy_one():
    async with following() as server:
        for error, is_cut_off in ((Busy("busy"), False), (Unreachable(), True), (None, False)):
            server.error = error
            await asyncio.sleep(NOTICED_S)
            assert server.lag.waits.is_cut_off == is_cut_off, error


@in_virtual_time
async def test_stale_reads_move_to_the_leader_and_never_go_back_in_time():
    async with following() as server:
        assert await server.stale_index() == 5
        await server.fall_behind()
        assert await server.stale_index() == 6
        server.is_omitted = True
        assert await server.stale_index() == 5, "the rows of a large result come from this server"
        server.lag.is_behind = False
        with pytest.raises(TimedOut):
            await server.stale_index()


@in_virtual_time
async def test_without_a_leader_a_lagging_server_serves_what_it_has_except_for_tokens():
    async with following() as server:
        await server.fall_behind()
        server.seen_index = 6
        server.error = Unreachable()
        with pytest.raises(TimedOut):
            await server.stale_index()
        await asyncio.sleep(NOTICED_S)
        assert await server.stale_index() == 5
        with pytest.raises(TimedOut):
            await server.stale_index("acl.resolve")


@in_virtual_time
async def test_waits_move_to_the_leader_up_to_a_limit_and_then_poll(monkeypatch):
    monkeypatch.setattr(module, "HANDED_OVER_WAITS_MAX", 1)
    async with following() as server:
        server.leader_index = 6
        assert await server.waited_s(60) < NOTICED_S
        assert [await server.waited_s(60), await server.waited_s(30)] == [0, 0]
        assert server.waits == [(6, 60), (6, 30)]
        server.is_omitted = True
        assert await server.waited_s(60) == POLL_S
        monkeypatch.setattr(module, "HANDED_OVER_WAITS_MAX", 0)
        assert [await server.waited_s(60), await server.waited_s(0.5)] == [POLL_S, 0.5]
        assert len(server.waits) == 3


@in_virtual_time
async def test_a_stream_returns_from_the_leader_only_with_all_that_the_leader_has_sent():
    async with following() as server, aclosing(server.backend.subscribe("catalog.nodes")) as events:

        async def next_source():
            event = await asyncio.wait_for(anext(events), 60)
            return event.upserts["from"], event.index

        assert await next_source() == ("own", 5)
        server.leader_index = 6
        assert await next_source() == ("leader", 6)
        server.leader_index = 5  # the monitor's view may be older than the stream's
        returned = asyncio.create_task(next_source())
        await asyncio.sleep(NOTICED_S + 3 * RETRY_S)
        assert (server.lag.is_behind, returned.done()) == (False, False)
        server.applied_index = 6
        assert await returned == ("own", 6)
