"""A server accepts connections before it has loaded its state, and until it has almost stopped."""

import asyncio
import shutil
from contextlib import aclosing
from pathlib import Path

import pytest

from node.backend.protocol import wire
from node.backend.rpc.lineage_probe import PROBE_NODE_ID
from node.errors import NoPath, Stopped
from node.server.membership.forced_recovery import force_members, parse_peers
from raftstate.model.levels import LEVEL
from raftstate.replica.replica import Replica
from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import cluster
from tests.support.nodes.federation import federation
from tests.support.promises import eventually


async def first(events):
    async with aclosing(events):
        return await anext(events)


async def test_a_subscription_starts_with_what_was_stored_before_the_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, servers=1, clients=1) as made:
        client = made.clients["client-1"]
        (await client.backend.apply(KVSet("stored", b"1"))).unwrap()
        await made.stop_server("server-1")
        start, loading, may_load = Replica.start, asyncio.Event(), asyncio.Event()

        async def slow_start(replica: Replica, *members) -> None:
            loading.set()
            await may_load.wait()
            await start(replica, *members)

        monkeypatch.setattr(Replica, "start", slow_start)
        starting = asyncio.create_task(made.start_server("server-1"))
        try:
            await loading.wait()
            connection = await client.link.connection(30)
            request = wire.encode(wire.SubscribeRequest("kv.list", {"prefix": ""}, level=LEVEL))
            with pytest.raises(Stopped):
                await first(connection.stream(wire.SUBSCRIBE, request))
            heartbeat = wire.encode(wire.Heartbeat(node_id=PROBE_NODE_ID))
            for reply in await asyncio.gather(*(connection.call(wire.HEARTBEAT, heartbeat, 30) for _ in range(2))):
                assert not wire.decode(reply, wire.HeartbeatReply).known_leader
            event = asyncio.create_task(first(client.backend.subscribe("kv.list", {"prefix": ""})))
        finally:
            may_load.set()
            await starting
        assert len((await event).upserts) == 1


async def test_a_stopping_server_does_not_accept_a_link_again(tmp_path: Path) -> None:
    async with federation(tmp_path) as fed:
        local, stopping = await fed["dc1"].leader(), await fed["dc2"].leader()
        link = await local.federation.connection("dc2")
        await stopping.federation.stop()  # its listener closes later
        await eventually(lambda: link.closed)
        with pytest.raises(NoPath):
            await local.federation.connection("dc2")


@pytest.mark.slow
async def test_a_recovered_server_rejects_its_old_cluster_while_it_loads(tmp_path, monkeypatch, caplog) -> None:
    """A connection that it accepted then would later make it believe that its disk was rolled back."""
    async with cluster(tmp_path, servers=3) as made:
        node = (await made.follower()).node
        await made.stop_server(node.name)
        await asyncio.to_thread(force_members, made.config, node, parse_peers(node.name, made.config))
        start, may_load = Replica.start, asyncio.Event()

        async def slow_start(replica: Replica, *members) -> None:
            await may_load.wait()
            await start(replica, *members)

        monkeypatch.setattr(Replica, "start", slow_start)
        starting = asyncio.create_task(made.start_server(node.name))
        try:
            await eventually(lambda: "it belongs to cluster" in caplog.text)
        finally:
            may_load.set()
            recovered = await starting
        (await recovered.backend.apply(KVSet("key", b"1"))).unwrap()


@pytest.mark.slow
async def test_a_server_drops_the_links_that_another_cluster_opened_while_it_loaded(tmp_path, monkeypatch) -> None:
    """It would otherwise follow that cluster's leader, with a different log."""
    async with cluster(tmp_path, servers=3) as made:
        await made.leader()
        old, *survivors = names = sorted(made.servers)
        await asyncio.gather(*map(made.stop_server, names))
        for name in survivors:
            peers = parse_peers(",".join(names), made.config)
            await asyncio.to_thread(force_members, made.config, made.config.node(name), peers)
        await asyncio.gather(*map(made.start_server, survivors))
        links = (await made.leader()).core.consensus.transport
        start = Replica.start

        async def slow_start(replica: Replica, *members) -> None:
            await eventually(lambda: old in links.connected)
            await start(replica, *members)
            assert replica.cluster_id, "it must be known before the next message"

        monkeypatch.setattr(Replica, "start", slow_start)
        back = await made.start_server(old)
        await eventually(lambda: old not in links.connected or back.replica.leader)
        assert back.replica.leader is None


@pytest.mark.slow
async def test_the_views_of_a_server_without_state_wait_until_it_has_joined(tmp_path: Path) -> None:
    """Its DNS and its cached reads would otherwise report that no service exists."""
    async with cluster(tmp_path, servers=3) as made:
        (await (await made.leader()).backend.apply(KVSet("stored", b"1"))).unwrap()
        empty, *others = names = sorted(made.servers)
        await asyncio.gather(*map(made.stop_server, names))
        shutil.rmtree(made.config.node(empty).data_dir)
        server = await made.start_server(empty)
        event = asyncio.create_task(first(server.backend.subscribe("kv.list", {"prefix": ""})))
        await asyncio.gather(*map(made.start_server, others))
        assert len((await event).upserts) == 1


@pytest.mark.slow
async def test_an_agent_avoids_a_leaderless_server_of_its_former_cluster(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=3, clients=1) as made:
        link = made.clients["client-1"].link
        await eventually(lambda: link.known.cluster_id)
        former_id = link.known.cluster_id
        survivor, old, _ = names = sorted(made.servers)
        await asyncio.gather(*map(made.stop_server, names))
        peers = parse_peers(survivor, made.config)
        await asyncio.to_thread(force_members, made.config, made.config.node(survivor), peers)
        await made.start_server(survivor)
        await eventually(lambda: link.known.cluster_id != former_id)
        await made.stop_server(survivor)
        await made.start_server(old)
        await eventually(lambda: link._other_addresses)
        assert (link.server, link.known.cluster_id != former_id) == ("", True)
        await made.start_server(survivor)
        await eventually(lambda: link.server == survivor and link.known_leader)
