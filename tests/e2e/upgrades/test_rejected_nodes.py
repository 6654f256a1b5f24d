"""Servers and client agents of the release before the previous one are rejected by name."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.agent.servers import server_link
from node.backend.protocol.old_releases import too_old
from node.backend.protocol.wire import SUBSCRIBE, SubscribeRequest, encode
from node.errors import NodeError, Unreachable
from node.server.node import ServerNode
from node.server.rpc.old_agents import UNREPORTED_VERSION
from raftstate.model.levels import OLDEST_LEVEL
from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH
from raftstate.state import commands as c
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.nodes.released import REJECTED, Agent, agents, released
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

QUICK_FAILURES = '[liveness]\nheartbeat = "200ms"\nnode_ttl = "2s"\n'


@pytest.fixture
async def clusters() -> AsyncIterator[list[Cluster]]:
    """The clusters whose nodes are stopped after the test."""
    made: list[Cluster] = []
    yield made
    for running in made:
        await asyncio.gather(*(node.stop() for node in (*running.clients.values(), *running.servers.values())))


def statuses(server: ServerNode, node: str) -> set[str]:
    return {check.status for check in server.core.store().checks.node_level.get(node, {}).values()}


async def test_an_old_agent_is_rejected_and_its_node_fails(
    tmp_path: Path, clusters: list[Cluster], caplog: pytest.LogCaptureFixture
) -> None:
    running = Cluster(make_config(tmp_path, 1, 1, QUICK_FAILURES))
    clusters.append(running)
    with agents() as old:
        for name in ("server-1", "client-1"):
            old[name] = Agent(released(REJECTED), running.config.path, name)
        await eventually(lambda: "connected to server" in old["client-1"].log.read_text())
        await eventually(lambda: is_stored(running, "client-1"))
        await asyncio.to_thread(old.pop("server-1").end)
        server = await running.start_server("server-1")
        await eventually(lambda: too_old("client-1") in caplog.text)
        await eventually(lambda: CRITICAL in statuses(server, "client-1"))
        assert (
            f"it last ran Lictor {REJECTED.version}"
            in server.core.store().checks.rows["client-1", SERF_HEALTH].output
        )

        await asyncio.to_thread(old.pop("client-1").end)
        old["client-1"] = Agent(released(), running.config.path, "client-1")
        await eventually(lambda: statuses(server, "client-1") == {PASSING})

        await asyncio.to_thread(old.pop("client-1").end)
        client = await running.start_client("client-1")
        await eventually(lambda: statuses(server, "client-1") == {PASSING})
        connection = await client.link.connection(PATIENCE_S)
        request = SubscribeRequest("connect.roots", {}, level=REJECTED.level)
        with pytest.raises(NodeError, match=too_old("client-1")):
            await anext(connection.stream(SUBSCRIBE, encode(request)))

        await running.clients.pop("client-1").stop()
        old["client-1"] = Agent(released(REJECTED), running.config.path, "client-1")
        await eventually(
            lambda: UNREPORTED_VERSION in server.core.store().checks.rows["client-1", SERF_HEALTH].output
        )


async def test_an_old_agent_that_is_not_in_the_catalog_is_named_in_the_log(
    tmp_path: Path, clusters: list[Cluster], caplog: pytest.LogCaptureFixture
) -> None:
    running = Cluster(make_config(tmp_path, 1, 1))
    clusters.append(running)
    server = await running.start_server("server-1")
    with agents() as old:
        old["client-1"] = Agent(released(REJECTED), running.config.path, "client-1")
        await eventually(lambda: too_old("client-1") in caplog.text)
        assert PASSING not in statuses(server, "client-1")


def is_stored(running: Cluster, text: str) -> bool:
    """Whether the first server's journal contains a text."""
    journal = running.config.node("server-1").data_dir / "raft" / "journal"
    return any(text.encode() in path.read_bytes() for path in journal.glob("*"))


async def test_an_old_server_is_rejected_by_servers(
    tmp_path: Path, clusters: list[Cluster], caplog: pytest.LogCaptureFixture
) -> None:
    running = Cluster(make_config(tmp_path, 3, 0))
    clusters.append(running)
    with agents() as old:
        for name in ("server-1", "server-2", "server-3"):
            old[name] = Agent(released(REJECTED), running.config.path, name)
        await eventually(
            lambda: any(f"feature level {REJECTED.level}" in item.log.read_text() for item in old.values())
        )
        for name in ("server-1", "server-2"):
            await asyncio.to_thread(old.pop(name).end)
            await running.start_server(name)
        leader = await running.leader()
        applied = await leader.backend.apply(c.KVSet("new"), timeout_s=PATIENCE_S)
        assert (applied.refusal, leader.level.current) == (None, OLDEST_LEVEL)
        await eventually(lambda: too_old("server-3") in caplog.text)
        await eventually(lambda: leader.level.old_servers == {"server-3"})
        assert "server-3" not in leader.core.consensus.transport.connected


async def test_an_old_server_gets_no_write_from_an_agent(tmp_path: Path, clusters: list[Cluster]) -> None:
    running = Cluster(make_config(tmp_path, 1, 1))
    clusters.append(running)
    with agents() as old:
        old["server-1"] = Agent(released(REJECTED), running.config.path, "server-1")
        await eventually(lambda: f"feature level {REJECTED.level}" in old["server-1"].log.read_text())
        client = await running.start_client("client-1")
        with pytest.raises(Unreachable, match=too_old("server-1")):
            await client.backend.apply(c.KVSet("refused-write"), timeout_s=3)
        assert not is_stored(running, "refused-write")
        assert client.link.old_servers == {"server-1"}


async def test_an_agent_works_with_servers_of_the_previous_release_that_are_not_finalized(
    tmp_path: Path, clusters: list[Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = Mock(wraps=server_link.RaiseFeatureLevel)
    heartbeats = Mock(wraps=server_link.Heartbeat)
    monkeypatch.setattr(server_link, "RaiseFeatureLevel", questions)
    monkeypatch.setattr(server_link, "Heartbeat", heartbeats)
    running = Cluster(make_config(tmp_path, 1, 1, '[liveness]\nheartbeat = "200ms"\n'))
    clusters.append(running)
    with agents() as old:
        old["server-1"] = Agent(released(REJECTED), running.config.path, "server-1")
        await eventually(lambda: is_stored(running, "BEGIN CERTIFICATE"))
        await asyncio.to_thread(old.pop("server-1").end)
        old["server-1"] = Agent(released(), running.config.path, "server-1")
        client = await running.start_client("client-1")
        applied = await client.backend.apply(c.KVSet("accepted"), timeout_s=PATIENCE_S)
        assert applied.refusal is None
        assert await eventually(lambda: client.link.level) == REJECTED.level
        sent = heartbeats.call_count
        await eventually(lambda: heartbeats.call_count > sent + 10)
        assert questions.call_count == 1
