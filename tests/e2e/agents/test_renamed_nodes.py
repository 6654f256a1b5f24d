"""Nodes restarted under new names keep their cluster membership, services and locks."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from node.agent.agent import LocalAgent
from node.agent.servers.backend import RpcBackend
from node.agent.servers.node import ClientNode
from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.file import parse_config
from node.config.settings import ClusterConfig
from node.config.state_ownership import open_data_dir
from node.errors import Refused
from node.server.node import ServerNode
from raftstate.model.rows.kv import BEHAVIOR_DELETE, Session
from raftstate.state import commands as c
from tests.support.api.http_api import options
from tests.support.nodes.bare_parts import membership_of
from tests.support.nodes.cluster import Cluster, make_config
from tests.support.promises import eventually


def renamed(config: ClusterConfig, old: str, new: str) -> ClusterConfig:
    """Give a section of the file another name."""
    text = re.sub(rf"(?m)^\[nodes\.{old}\]", f"[nodes.{new}]", config.path.read_text())
    config.path.write_text(text)
    return parse_config(text, config.path)


@asynccontextmanager
async def agent_of(node: ServerNode | ClientNode) -> AsyncIterator[LocalAgent]:
    """Run a node's agent on its own data directory."""
    own = node.node
    config = node.config if isinstance(node, ClientNode) else node.core.config
    settings = options(own.data_dir, own.name, is_server=own.is_server, rpc_port=own.rpc_port)
    agent = LocalAgent(node.backend, settings, None, membership_of(node, config))
    await agent.start()
    try:
        yield agent
    finally:
        await agent.stop()


async def start(config: ClusterConfig, name: str) -> Cluster:
    """Start one node as the command does."""
    running = Cluster(config)
    open_data_dir(config, config.node(name)).close()
    await (running.start_server if config.node(name).is_server else running.start_client)(name)
    return running


async def test_a_renamed_client_keeps_its_services_and_locks(tmp_path: Path) -> None:
    config = make_config(tmp_path, 1, 1)
    servers = await start(config, "server-1")
    server = servers.servers["server-1"]
    try:
        before = await start(config, "client-1")
        client = before.clients["client-1"]
        async with agent_of(client) as agent:
            await agent.registrations.register_service(ServiceDefinition(name="web", port=80))
            session = Session("s1", node="client-1", node_checks=("serfHealth",), behavior=BEHAVIOR_DELETE)
            (await client.backend.apply(c.SessionCreate(session))).unwrap()
            assert (await client.backend.apply(c.KVLock("leader", b"me", "s1"))).unwrap() is True
        await client.stop()

        config = renamed(config, "client-1", "app.example")
        after = await start(config, "app.example")
        client = after.clients["app.example"]
        assert client.certificate.name == "client-1", "the servers know it by that"
        async with agent_of(client) as agent:
            nodes = server.nodes.store.nodes.rows
            await eventually(lambda: "app.example" in nodes)
            assert "client-1" not in nodes
            await eventually(lambda: client.certificate.name == "app.example")
            await agent.registrations.register_service(ServiceDefinition(name="api", port=81))
            services = server.nodes.store.services.rows
            await eventually(lambda: services.keys() == {("app.example", "web"), ("app.example", "api")})
            assert (await client.backend.query("kv.get", {"key": "leader"})).value["Session"] == "s1"
        await client.stop()
    finally:
        await server.stop()


async def test_a_client_keeps_its_old_name_until_the_servers_accept_the_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_refused = True
    apply = RpcBackend.apply

    async def rename_later(backend: RpcBackend, command: c.Command, **options: Any) -> Any:
        if is_refused and isinstance(command, c.RenameNode):
            raise Refused("Permission denied", http_status=403)
        return await apply(backend, command, **options)

    monkeypatch.setattr(RpcBackend, "apply", rename_later)
    config = make_config(tmp_path, 1, 1)
    server = (await start(config, "server-1")).servers["server-1"]
    nodes, services = (getattr(server.nodes.store, name) for name in ("nodes", "services"))
    try:
        client = (await start(config, "client-1")).clients["client-1"]
        async with agent_of(client) as agent:
            await agent.registrations.register_service(ServiceDefinition(name="web", port=80))
        await client.stop()
        config = renamed(config, "client-1", "app")
        client = (await start(config, "app")).clients["app"]
        async with agent_of(client) as agent:
            await agent.registrations.register_service(ServiceDefinition(name="api", port=81))
            await eventually(lambda: {("client-1", "web"), ("client-1", "api")} <= services.rows.keys())
            assert "app" not in nodes.rows
            is_refused = False
            await eventually(lambda: {("app", "web"), ("app", "api")} == services.rows.keys())
            assert "client-1" not in nodes.rows
        await client.stop()
    finally:
        await server.stop()


async def test_a_renamed_server_keeps_its_id_in_raft(tmp_path: Path) -> None:
    config = make_config(tmp_path, 1, 0)
    before = (await start(config, "server-1")).servers["server-1"]
    async with agent_of(before):
        await eventually(lambda: "server-1" in before.nodes.store.nodes.rows)
        (await before.backend.apply(c.KVSet("kept", b"1"))).unwrap()
    await before.stop()

    config = renamed(config, "server-1", "db")
    after = (await start(config, "db")).servers["db"]
    try:
        async with agent_of(after):
            await eventually(lambda: set(after.nodes.store.nodes.rows) == {"db"})
            assert (await after.backend.query("kv.get", {"key": "kept"})).value["Key"] == "kept"
            (row,) = (await after.backend.operator("raft.configuration"))["Servers"]
            assert (row["ID"], row["Node"]) == ("server-1", "db")
            await eventually(lambda: after.nodes.server_names() == {"server-1": "db"})
            assert after.nodes.is_taken("server-1"), "no new host gets its certificate's name"
    finally:
        await after.stop()


@pytest.mark.parametrize("name", ["server-1", "client-2"])
async def test_a_client_cannot_take_another_nodes_name(tmp_path: Path, name: str) -> None:
    config = make_config(tmp_path, 1, 2)
    server = (await start(config, "server-1")).servers["server-1"]
    try:
        client = (await start(config, "client-1")).clients["client-1"]
        async with agent_of(server), agent_of((other := await start(config, "client-2")).clients["client-2"]):
            await eventually(lambda: {"server-1", "client-2"} <= set(server.nodes.store.nodes.rows))
            with pytest.raises(Exception, match=f"there is another node called {name}"):
                await client._request_certificate(await _csr(name), name)
        await other.clients["client-2"].stop()
        await client.stop()
    finally:
        await server.stop()


async def _csr(name: str) -> str:
    from node.security.tls.certificates import create_csr

    return create_csr(name)[1]
