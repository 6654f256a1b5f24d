"""Servers and agents that exit, pause or are partitioned: no write is lost and no healthy node is marked dead."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from typing import Any, cast

import pytest

from node.backend.interface import READ_MODES, Backend, ViewEvent
from node.backend.state_reads.views import Rows, merge
from node.errors import NodeError
from raftstate.model.rows.catalog import CRITICAL, PASSING
from raftstate.model.rows.kv import Session
from raftstate.state.commands import (
    KVLock,
    KVSet,
    SessionCreate,
    SessionDestroy,
    SessionRenew,
)
from tests.support.nodes.cluster import cluster
from tests.support.nodes.cluster_steps import backends, register
from tests.support.promises import PATIENCE_S, eventually, promptly

pytestmark = pytest.mark.slow

FAST_LIVENESS = '[liveness]\nheartbeat = "100ms"\nnode_ttl = "2s"\n'


def follow(backend: Backend, name: str, **params: Any) -> Any:
    return aclosing(cast("Any", backend.subscribe(name, params)))


async def step(events: Any) -> ViewEvent:
    async with asyncio.timeout(PATIENCE_S):
        return cast(ViewEvent, await anext(events))


async def test_stopping_the_leader_loses_no_write_and_causes_no_spurious_wakeup(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=2) as running:
        leader = await running.leader()
        index = await register(running.clients["client-1"].backend, "web", "n1")
        parked = [
            asyncio.ensure_future(
                backend.query("health.service", {"service": "web"}, min_index=index, wait_s=30, mode=mode)
            )
            for backend in backends(running)
            if backend is not leader.backend
            for mode in READ_MODES
        ]
        acknowledged: list[int] = []

        async def write(number: int) -> None:
            backend = running.clients[f"client-{number % 2 + 1}"].backend
            (await backend.apply(KVSet(f"k/{number}", b"x"))).unwrap()
            acknowledged.append(number)

        writes = [asyncio.ensure_future(write(number)) for number in range(20)]
        await eventually(lambda: len(acknowledged) > 2)
        await running.stop_server(leader.node.name)
        writes += [asyncio.ensure_future(write(number)) for number in range(20, 40)]
        await asyncio.gather(*writes)
        keys = (await running.clients["client-1"].backend.query("kv.keys", {"prefix": "k/"})).value
        assert len(keys) == 40
        await asyncio.sleep(0)
        woken = [query.exception() or query.result() for query in parked if query.done()]
        assert not woken, "a leader change wakes no one"
        second = await register(running.clients["client-2"].backend, "web", "n2")
        for result in await asyncio.gather(*parked):
            assert result.index == second


async def test_a_paused_leader_is_not_waited_for(tmp_path: Path) -> None:
    """A partition stands for the pause: nothing is refused, nothing answers."""
    async with cluster(tmp_path, clients=1) as running:
        leader = await running.leader()
        others = [name for name in running.servers if name != leader.node.name]
        leader.faults.block([*others, "client-1"])
        for name in others:
            running.servers[name].faults.block([leader.node.name])
        async with promptly(5.0, "writing without the paused leader"):
            for backend in [running.servers[name].backend for name in others]:
                (await backend.apply(KVSet("a", b"1"), timeout_s=PATIENCE_S)).unwrap()
        (await running.clients["client-1"].backend.apply(KVSet("b", b"1"), timeout_s=PATIENCE_S)).unwrap()
        with pytest.raises(NodeError):
            await leader.backend.apply(KVSet("c", b"1"), timeout_s=0.5)
        with pytest.raises((NodeError, TimeoutError)):
            await asyncio.wait_for(leader.backend.query("kv.get", {"key": "a"}), 1.0)
        leader.faults.block([])
        for name in others:
            running.servers[name].faults.block([])
        result = await leader.backend.query("kv.get", {"key": "a"})
        assert result.value["Value"] == b"1"


async def test_a_subscription_outlives_its_server_without_a_reset(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        client = running.clients["client-1"]
        await register(client.backend, "web", "n0")
        async with follow(client.backend, "health.service", service="web") as events:
            first = await step(events)
            assert first.reset
            rows: Rows = merge({}, first)
            lost = client.link.server
            await running.stop_server(lost)
            await eventually(lambda: client.link.server not in ("", lost))
            await register(client.backend, "web", "n1")
            while len(rows) < 2:  # n0's own checks may still be coming
                event = await step(events)
                assert not event.reset
                rows = merge(rows, event)


async def test_a_silent_agent_turns_critical_and_passing_again(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1, extra=FAST_LIVENESS) as running:
        leader = await running.leader()
        client = running.clients.pop("client-1")
        await register(client.backend, "web", "client-1")

        async def status() -> str:
            (check,) = (await leader.backend.query("health.node", {"node": "client-1"})).value
            return str(check["Status"])

        async def turns(wanted: str) -> None:
            async with asyncio.timeout(PATIENCE_S):
                index = 0
                while await status() != wanted:
                    result = await leader.backend.query(
                        "health.node", {"node": "client-1"}, min_index=index, wait_s=2
                    )
                    index = result.index

        await asyncio.sleep(2.5)  # longer than an agent may be silent
        assert await status() == PASSING, "heartbeats arrive"
        await client.stop()
        await turns(CRITICAL)
        await running.start_client("client-1")
        await turns(PASSING)


async def test_an_election_fails_no_healthy_agent(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1, extra=FAST_LIVENESS) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        await register(client, "web", "client-1")
        index = (await client.query("health.node", {"node": "client-1"})).index
        await running.stop_server(leader.node.name)
        result = await client.query("health.node", {"node": "client-1"}, min_index=index, wait_s=3)
        assert result.index == index, "the check has not changed"


async def test_a_session_that_is_not_renewed_expires_and_releases_its_lock(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        await register(client, "web", "client-1")
        session = Session(id="0" * 8 + "-0000-0000-0000-000000000001", node="client-1", ttl="10s", lock_delay=0)
        (await client.apply(SessionCreate(session))).unwrap()
        assert (await client.apply(KVLock("lock", b"", session.id))).unwrap() is True
        await eventually(lambda: session.id in leader.duties.session_deadlines)
        leader.duties.session_deadlines.renew(session.id, 0.0, 0.001)
        async with asyncio.timeout(PATIENCE_S):
            held = await client.query("kv.get", {"key": "lock"})
            while "Session" in held.value:
                held = await client.query("kv.get", {"key": "lock"}, min_index=held.index, wait_s=5)


async def test_a_leader_that_was_stalled_expires_no_session_for_that(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        await register(client, "web", "client-1")
        session = Session(id="0" * 8 + "-0000-0000-0000-000000000001", node="client-1", ttl="10s")
        (await client.apply(SessionCreate(session))).unwrap()
        await eventually(lambda: session.id in leader.duties.session_deadlines)
        leader.duties._tick(asyncio.get_running_loop().time() + 60)
        assert session.id in leader.duties.session_deadlines


async def test_a_renewal_needs_no_log_entry(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as running:
        leader = await running.leader()
        client = running.clients["client-1"].backend
        await register(client, "web", "client-1")
        session = Session(id="0" * 8 + "-0000-0000-0000-000000000001", node="client-1", ttl="1h")
        created = await client.apply(SessionCreate(session))
        await eventually(lambda: leader.duties.is_session_live(session.id))
        for backend in (client, leader.backend):
            leader.duties.session_deadlines.renew(session.id, 0.0, 1000.0)
            renewals = [await backend.apply(SessionRenew(session.id)) for _ in range(5)]  # a lease can lapse briefly
            assert {renewal.value["ID"] for renewal in renewals} == {session.id}
            assert created.index in {renewal.index for renewal in renewals}
            assert not leader.duties.session_deadlines.due_before(7000.0)
        await client.apply(SessionDestroy(session.id))
        assert (await client.apply(SessionRenew(session.id))).value is None


async def test_everything_comes_back_after_all_servers_stopped(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        await running.leader()
        client = running.clients["client-1"].backend
        (await client.apply(KVSet("a", b"1"))).unwrap()
        names = list(running.servers)
        await asyncio.gather(*(running.stop_server(name) for name in names))
        await asyncio.gather(*(running.start_server(name) for name in names))
        assert (await client.query("kv.get", {"key": "a"})).value["Value"] == b"1"


async def test_an_agent_switches_away_from_a_partitioned_server(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1, extra=FAST_LIVENESS) as running:
        await running.leader()
        client = running.clients["client-1"]
        await eventually(lambda: client.link.server != "")
        lonely = client.link.server
        others = [name for name in running.servers if name != lonely]
        running.servers[lonely].faults.block(others)
        for name in others:
            running.servers[name].faults.block([lonely])
        (await client.backend.apply(KVSet("a", b"1"), timeout_s=10)).unwrap()
        assert client.link.server in others


async def test_an_agent_keeps_a_server_when_none_knows_a_leader(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1, extra=FAST_LIVENESS) as running:
        await running.leader()
        client = running.clients["client-1"]
        written = (await client.backend.apply(KVSet("a", b"1"))).index
        kept = client.link.server
        replica = running.servers[kept].replica
        await eventually(lambda: replica.status().applied_index >= written)
        for name in [name for name in running.servers if name != kept]:
            await running.stop_server(name)
        await eventually(lambda: replica.leader is None)
        await eventually(lambda: not client.link.known_leader)
        for _ in range(3):
            stale = await client.backend.query("kv.get", {"key": "a"}, mode="stale")
            assert stale.value["Value"] == b"1"
            assert not stale.known_leader
        assert client.link.server == kept
