"""ACL enforcement at the servers: what a client agent's RPCs may do with only its certificate, and with a token."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node.backend.acl.tokens import using_token
from node.backend.interface import Backend
from node.backend.protocol.wire import APPLY, QUERY, SUBSCRIBE, SubscribeRequest, encode
from node.errors import NodeError, Refused
from node.server.hosts.agent_reports import LaggingNodes
from raftstate.model.levels import LEVEL
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import KVEntry, Session
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from tests.support.api.acl import token_with
from tests.support.nodes.cluster import Cluster, cluster

ACL = "acl_enabled = true\n[liveness]\nnode_ttl = '1s'\nheartbeat = '100ms'\n"
OWN, OTHER = Node(node="client-1", address="127.0.0.1"), Node(node="client-2", address="127.0.0.2")


def web(node: Node) -> ServiceInstance:
    return ServiceInstance(node=node.node, id="web-1", service="web", port=80)


async def csr_for(backend: Backend, service: str) -> str:
    from node.agent.proxy_config.leaf_keys import create_csr
    from raftstate.model.values.identity import SpiffeId

    domain = (await backend.query("connect.roots")).value["TrustDomain"]
    return create_csr(SpiffeId(trust_domain=domain, service=service, datacenter="dc1"), "")[1]


async def restore(backend: Backend) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        yield b"not a snapshot"

    await backend.snapshot_restore(pieces())


async def save(backend: Backend) -> None:
    async for _ in backend.snapshot_save():
        return


def writes(command: c.Command) -> Callable[[Backend], Awaitable[Any]]:
    return lambda backend: backend.apply(command)


NEEDS_TOKEN: dict[str, tuple[str, Callable[[Backend], Awaitable[Any]]]] = {
    "write an intention": (
        'service "db" { policy = "write" intentions = "write" }',
        writes(
            c.UpsertIntention(
                Intention(
                    id="5f0b1c4e-9c1d-4a6e-8f57-0d3a1c2b4e5f", source_name="*", destination_name="db", action="allow"
                )
            )
        ),
    ),
    "register a new service": (
        'service "web" { policy = "write" }',
        writes(c.CatalogRegister(OWN, web(OWN), skip_node_update=True)),
    ),
    "register a service on another node": (
        'node "client-2" { policy = "write" } service "web" { policy = "write" }',
        writes(c.CatalogRegister(OTHER, web(OTHER))),
    ),
    "set a key": ('key "a" { policy = "write" }', writes(c.KVSet("a", b"1"))),
    "read a key": ('key "a" { policy = "read" }', lambda backend: backend.query("kv.get", {"key": "a"})),
    "fire an event": (
        'event "deploy" { policy = "write" }',
        writes(c.KVSet("_lictor/events/1", b'{"Name": "deploy"}')),
    ),
    "create a session": (
        'session "client-1" { policy = "write" }',
        writes(c.SessionCreate(Session(id="5f0b1c4e-9c1d-4a6e-8f57-0d3a1c2b4e5f", node="client-1", node_checks=()))),
    ),
    "revoke a service": ('operator = "write"', writes(c.Revoke("service", "db"))),
    "rotate the authority's root": ('operator = "write"', lambda backend: backend.operator("ca.rotate")),
    "list the servers of raft": ('operator = "read"', lambda backend: backend.operator("raft.configuration")),
    "read a snapshot": ('acl = "write"', save),
    "restore a snapshot": ('acl = "write"', restore),
    "list tokens": ('acl = "read"', lambda backend: backend.query("acl.list")),
}


async def _with_nodes(made: Cluster) -> Backend:
    leader = await made.leader()
    for node in (OWN, OTHER):
        (await leader.backend.apply(c.RegisterNode(node))).unwrap()
    return made.clients["client-1"].backend


async def test_an_agent_needs_a_token_for_all_but_its_own_registrations(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra=ACL) as made:
        agent = await _with_nodes(made)
        leader = await made.leader()
        for what, (rules, call) in NEEDS_TOKEN.items():
            for token in ("", await token_with(leader.backend, 'service "else" { policy = "write" }')):  # type: ignore[arg-type]
                with using_token(token), pytest.raises(Refused, match="Permission denied") as refused:
                    await call(agent)
                assert refused.value.http_status == 403, what
            with using_token(await token_with(leader.backend, rules)):  # type: ignore[arg-type]
                if what == "restore a snapshot":
                    with pytest.raises(NodeError, match="snapshot"):  # it was let in, and is none
                        await call(agent)
                else:
                    assert getattr(await call(agent), "refusal", None) is None, what


async def test_an_agent_keeps_its_registrations_and_gets_their_certificates_without_a_token(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra=ACL) as made:
        agent = await _with_nodes(made)
        leader = await made.leader()
        csr = await csr_for(agent, "web")
        with pytest.raises(Refused, match="service:write"):
            await agent.sign_leaf(csr, service="web")
        (await leader.backend.apply(c.CatalogRegister(OWN, web(OWN), skip_node_update=True))).unwrap()
        again = msgspec.structs.replace(web(OWN), port=81)
        check = Check(node="client-1", check_id="c", name="c", status="passing", service_id="web-1")
        for command in (
            c.CatalogRegister(OWN, again, (check,), skip_node_update=True),
            c.CatalogRegister(msgspec.structs.replace(OWN, address="127.0.0.9")),
            c.DeregisterCheck("client-1", "c"),
        ):
            (await agent.apply(command)).unwrap()
        assert "BEGIN CERTIFICATE" in await agent.sign_leaf(csr, service="web")
        for command in (
            c.CatalogRegister(OTHER, web(OTHER), skip_node_update=True),  # the same service, elsewhere
            c.DeregisterNode("client-2"),
            c.SetConfigEntry("service-defaults", "web", {"Kind": "service-defaults", "Name": "web"}),
        ):
            with pytest.raises(Refused, match="Permission denied"):
                await agent.apply(command)
        (await agent.apply(c.DeregisterService("client-1", "web-1"))).unwrap()
        with pytest.raises(Refused, match="service:write"):
            await agent.sign_leaf(csr, service="web")


async def test_token_dependent_queries_cannot_be_watched_without_a_token(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra=ACL) as made:
        await _with_nodes(made)
        connection = await made.clients["client-1"].link.connection(10)
        for query in ("kv.list", "kv.get", "acl.list"):
            with pytest.raises(Refused, match="Permission denied"):
                async for _ in connection.stream(
                    SUBSCRIBE, encode(SubscribeRequest(query, {}, token="", level=LEVEL))
                ):
                    pass


async def test_keys_that_a_token_may_not_read_are_filtered_out(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=3, clients=1, extra=ACL) as made:
        agent, leader = await _with_nodes(made), await made.leader()
        for key in ("a/1", "b/1"):
            (await leader.backend.apply(c.KVSet(key, b"v"))).unwrap()
        reader = await token_with(leader.backend, 'key_prefix "a/" { policy = "read" }')  # type: ignore[arg-type]
        for mode in ("default", "stale", "consistent", "stale", "stale"):
            with using_token(reader):
                found = await agent.query("kv.list", {"prefix": ""}, mode=mode)  # type: ignore[arg-type]
                names = await agent.query("kv.keys", {"prefix": ""}, mode=mode)  # type: ignore[arg-type]
            assert ([row.key for row in found.decode(list[KVEntry])], found.filtered) == (["a/1"], True), mode
            assert (names.value, names.filtered) == (["a/1"], True)
            assert (await agent.query("kv.list", {"prefix": ""}, mode=mode)).value == []  # type: ignore[arg-type]


async def test_servers_reject_a_deleted_token(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra=ACL) as made:
        agent, leader = await _with_nodes(made), await made.leader()
        with using_token("5f0b1c4e-9c1d-4a6e-8f57-0d3a1c2b4e5f"), pytest.raises(Refused, match="ACL not found"):
            await agent.apply(c.KVSet("a", b"1"))
        assert "a" not in leader.replica.machine.store.kv.rows  # type: ignore[attr-defined]


async def test_a_call_without_a_token_field_is_anonymous(tmp_path: Path) -> None:
    async with cluster(tmp_path, servers=1, clients=1, extra=ACL) as made:
        await _with_nodes(made)
        connection = await made.clients["client-1"].link.connection(10)
        write = encode(("request-1", msgspec.Raw(to_msgpack(c.KVSet("a", b"1"))), False))
        read = encode(("kv.get", {"key": "a"}))
        for method, body in ((APPLY, write), (QUERY, read)):
            with pytest.raises(Refused, match="Permission denied"):
                await connection.call(method, body, 5)


def test_all_servers_must_report_no_lagging_node_for_the_whole_quiet_period() -> None:
    agents = LaggingNodes(10.0)
    servers = ("s1", "s2")
    for now in (0.0, 5.0, 10.0):
        agents.report("s1", [], now)
        assert not agents.no_lagging_nodes(servers, now), "s2 has not reported"
    for now in (10.0, 14.0, 19.0):
        agents.report("s1", [], now)
        agents.report("s2", ["c1"] if now == 14.0 else [], now)
    assert agents.names(20.0) == ["c1"]
    agents.report("s1", [], 28.0)
    agents.report("s2", [], 28.0)
    assert not agents.no_lagging_nodes(servers, 28.0)
    assert agents.no_lagging_nodes(servers, 29.0)
    assert agents.names(29.0) == []
    agents.report("s2", [], 60.0)
    assert not agents.no_lagging_nodes(servers, 60.0), "what happened while it did not report is unknown"
