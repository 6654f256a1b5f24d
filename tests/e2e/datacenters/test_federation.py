"""Reads and writes in another datacenter, through a server and through a client agent."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

import msgspec
import pytest
import pytest_asyncio

from node.backend.protocol import wire
from node.backend.protocol.wire import ApplyRequest, encode
from node.backend.rpc.methods import Call
from node.errors import BadRequest, NodeError, NoPath, Refused, Unreachable
from node.multicluster.federation.access import RemoteAccess
from node.multicluster.federation.messages import PING
from node.multicluster.links.messages import HOPS_MAX, RemoteRequest, hops
from raftstate.model.rows.link import Link
from raftstate.state import commands
from tests.support.nodes.federation import Federation, federation
from tests.support.promises import PATIENCE_S, eventually, promptly

pytestmark = pytest.mark.asyncio(loop_scope="module")
through = pytest.mark.parametrize("node", ["server-1", "client-1"])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    async with federation(tmp_path_factory.mktemp("federation"), clients=1) as made:
        yield made


def instance(node: str, service: str) -> dict[str, Any]:
    return {"Node": node, "Address": "192.0.2.1", "Service": {"Service": service, "Port": 80}}


@through
async def test_a_write_is_applied_only_in_the_named_datacenter(fed: Federation, node: str) -> None:
    assert await fed["dc1"].put(f"/v1/kv/only/{node}?dc=dc2", b"there", node=node) is True
    assert (await fed["dc2"].request("GET", f"/v1/kv/only/{node}?raw")).body == b"there"
    assert (await fed["dc1"].request("GET", f"/v1/kv/only/{node}", node=node)).status == 404
    for options in ("", "&stale", "&consistent", "&cached"):
        response = await fed["dc1"].request("GET", f"/v1/kv/only/{node}?dc=DC2&raw{options}", node=node)
        assert (response.status, response.body) == (200, b"there"), options


async def test_the_datacenter_parameter_is_an_alias(fed: Federation) -> None:
    await fed["dc1"].put("/v1/kv/alias?datacenter=dc2", b"there")
    assert [(await fed[name].request("GET", "/v1/kv/alias")).status for name in ("dc1", "dc2")] == [404, 200]


@through
async def test_a_repeated_read_crosses_the_link_once_and_sees_every_change(
    fed: Federation, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, queries, query = f"repeated-{node}", [], RemoteAccess.query

    async def counted(self: RemoteAccess, request: Any, *others: Any) -> Any:
        queries.append(request.params.get("service"))
        return await query(self, request, *others)

    monkeypatch.setattr(RemoteAccess, "query", counted)
    for count in (1, 2, 3):
        await fed["dc2"].put("/v1/catalog/register", instance(f"host-{count}", service))
        for _ in range(3):
            response = await fed["dc1"].request("GET", f"/v1/health/service/{service}?dc=dc2", node=node)
            assert len(msgspec.json.decode(response.body)) == count
            assert response.headers["X-Consul-Effective-Consistency"] == "leader"
    assert queries.count(service) == 9


@through
async def test_a_read_is_sent_again_if_its_connection_breaks(
    fed: Federation, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fed["dc2"].put("/v1/kv/resent", b"value")
    link = await fed["dc1"].servers["server-1"].federation.connection("dc2")
    send = link.send
    monkeypatch.setattr(
        link, "send", lambda frame: link.abort() if getattr(frame, "method", "") == wire.REMOTE else send(frame)
    )
    response = await fed["dc1"].request("GET", "/v1/kv/resent?dc=dc2&raw", node=node)
    assert (response.body, link.closed) == (b"value", True)


@through
async def test_the_body_of_a_registration_can_name_the_datacenter(fed: Federation, node: str) -> None:
    await fed["dc1"].put("/v1/catalog/register", instance("ext", f"by-{node}") | {"Datacenter": "dc2"}, node=node)
    (row,) = await fed["dc1"].get(f"/v1/health/service/by-{node}?dc=dc2", node=node)
    assert row["Node"]["Datacenter"] == "dc2"
    assert await fed["dc1"].get(f"/v1/health/service/by-{node}") == []
    conflict = await fed["dc1"].request(
        "PUT", "/v1/catalog/register?dc=dc1", instance("x", "y") | {"Datacenter": "dc2"}
    )
    assert (conflict.status, "dc2" in conflict.text) == (400, True)


@through
async def test_sessions_locks_transactions_entries_and_events(fed: Federation, node: str) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    await dc2.put("/v1/catalog/register", instance("holder", "app"))
    session = (await dc1.put("/v1/session/create?dc=dc2", {"Node": "holder", "NodeChecks": []}, node=node))["ID"]
    assert await dc1.put(f"/v1/kv/lock/{node}?dc=dc2&acquire={session}", b"", node=node) is True
    assert (await dc2.get(f"/v1/kv/lock/{node}"))[0]["Session"] == session
    assert await dc1.get(f"/v1/session/info/{session}") == []

    await dc1.put("/v1/txn?dc=dc2", [{"KV": {"Verb": "set", "Key": f"txn/{node}", "Value": "eA=="}}], node=node)
    assert (await dc2.get(f"/v1/kv/txn/{node}"))[0]["Value"] == "eA=="

    await dc1.put("/v1/config?dc=dc2", {"Kind": "service-defaults", "Name": node, "Protocol": "http"}, node=node)
    assert (await dc2.get(f"/v1/config/service-defaults/{node}"))["Protocol"] == "http"
    assert (await dc1.request("GET", f"/v1/config/service-defaults/{node}")).status == 404

    event = await dc1.put(f"/v1/event/fire/{node}?dc=dc2", b"", node=node)
    assert [row["ID"] for row in await dc2.get(f"/v1/event/list?name={node}")] == [event["ID"]]
    assert await dc1.get("/v1/event/list") == []


@through
async def test_operator_endpoints_and_snapshots(fed: Federation, node: str) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    assert await dc1.get("/v1/status/leader?dc=dc2", node=node) == dc2.config.node("server-1").rpc_endpoint
    await dc2.put("/v1/kv/restored", b"before")
    snapshot = await dc1.request("GET", "/v1/snapshot?dc=dc2", node=node)
    await dc2.put("/v1/kv/restored", b"after")
    await dc1.put("/v1/snapshot?dc=dc2", snapshot.body, node=node)
    assert (await dc1.request("GET", "/v1/kv/restored?raw&dc=dc2", node=node)).body == b"before"
    assert (await dc1.request("GET", "/v1/kv/restored")).status == 404


@through
async def test_agent_endpoints_stay_local(fed: Federation, node: str) -> None:
    assert (await fed["dc1"].get("/v1/agent/self?dc=dc2", node=node))["Config"]["Datacenter"] == "dc1"
    assert await fed["dc1"].get("/v1/catalog/datacenters?dc=dc2", node=node) == ["dc1", "dc2"]
    assert await fed["dc2"].get("/v1/catalog/datacenters", node=node) == ["dc2", "dc1"]


@through
async def test_an_unknown_datacenter_is_named(fed: Federation, node: str) -> None:
    for method in ("GET", "PUT"):
        response = await fed["dc1"].request(method, "/v1/kv/nowhere?dc=mars", node=node)
        assert (response.status, response.text.partition(":")[0]) == (500, "No path to datacenter 'mars'")
    for mode in ("default", "stale"):
        with pytest.raises(NoPath, match="mars") as raised:
            await fed["dc1"].backend(node).at("mars").query("kv.get", {"key": "a"}, mode=mode)
        assert raised.value.reason == NoPath.UNKNOWN
    assert (await fed["dc1"].request("GET", "/v1/kv/nowhere")).status == 404


@through
async def test_a_retried_write_is_applied_once(fed: Federation, node: str) -> None:
    remote, command = fed["dc1"].backend(node).at("dc2"), commands.KVCas(f"once/{node}", b"x", 0)
    assert [(await remote.apply(command, request_id=f"once-{node}")).value for _ in range(2)] == [True, True]
    assert (await remote.apply(command)).value is False


async def test_watchers_on_all_nodes_share_one_stream(fed: Federation) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    index = (await dc1.request("GET", "/v1/health/service/watched?dc=dc2")).headers["X-Consul-Index"]
    link = await dc1.servers["server-1"].federation.connection("dc2")
    calls_before = link._last_call_id
    started_at = asyncio.get_running_loop().time()
    watchers = [
        asyncio.ensure_future(dc1.get(f"/v1/health/service/watched?dc=dc2&index={index}&wait={60 + n}s", node=node))
        for n in range(50)
        for node in ("server-1", "client-1")
    ]
    for node in ("server-1", "client-1"):
        watches = cast(Any, dc1.backend(node).at("dc2")).watches
        await eventually(lambda: sum(watch.readers for watch in watches) >= 50)  # noqa: B023
    await dc2.put("/v1/catalog/register", instance("ext", "watched"))
    assert [len(rows) for rows in await asyncio.gather(*watchers)] == [1] * 100
    pings = (asyncio.get_running_loop().time() - started_at) / 0.8 + 3  # and an update of the membership
    assert link._last_call_id - calls_before <= 1 + pings


@through
async def test_a_subscription_gets_changes(fed: Federation, node: str) -> None:
    events = fed["dc1"].backend(node).at("dc2").subscribe("health.service", {"service": f"sub-{node}"})
    async with aclosing(cast(Any, events)):
        assert (await anext(events)).upserts == {}
        await fed["dc2"].put("/v1/catalog/register", instance("ext", f"sub-{node}"))
        assert len((await anext(events)).upserts) == 1


async def test_a_link_carries_only_what_a_datacenter_may_do(fed: Federation) -> None:
    remote = fed["dc1"].backend("client-1").at("dc2")
    with pytest.raises(Refused, match="servers only"):
        await remote.apply(commands.SetLink(Link("dc9", "id")))
    for rpc_name in ("raft.add_peer", "faults.block", "mesh.report", "certificate.open", "federation.join"):
        with pytest.raises(Refused, match="from another datacenter"):
            await remote.operator(rpc_name)
    with pytest.raises(Refused, match="must be created on a server"):
        await remote.operator("join.token", {"role": "server"})
    with pytest.raises(Refused, match="from another datacenter"):
        await remote.query("internal.ca_signing_material")
    to_server = await cast(Any, fed["dc1"].backend("client-1")).link.connection(1.0)
    for method in (PING, wire.SIGN, wire.REMOTE):
        with pytest.raises(BadRequest, match="from another datacenter"):
            await to_server.call(wire.REMOTE, encode(RemoteRequest("dc2", method, b"")), 5.0)


async def test_a_call_is_never_relayed_again_and_chains_end(fed: Federation) -> None:
    link = await fed["dc1"].servers["server-1"].federation.connection("dc2")
    write = encode(ApplyRequest("misdirected", msgspec.Raw(encode(commands.KVSet("misdirected", b"")))))
    with pytest.raises(BadRequest, match="was sent to dc2"):
        await link.call(wire.REMOTE, encode(RemoteRequest("dc1", wire.APPLY, write)), 5.0)
    reset = hops.set(HOPS_MAX)
    with pytest.raises(Refused, match="forwarded between datacenters"):
        await fed["dc1"].backend().at("dc2").apply(commands.KVSet("looped", b""))
    hops.reset(reset)


async def test_a_server_without_federation_rejects_a_remote_write(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(fed["dc1"].servers["server-1"].rpc.methods.unary, wire.REMOTE)
    response = await fed["dc1"].request("PUT", "/v1/kv/older?dc=dc2", b"x", node="client-1")
    assert (response.status, "release without federation" in response.text) == (500, True)
    assert [(await fed[name].request("GET", "/v1/kv/older")).status for name in ("dc1", "dc2")] == [404, 404]


@through
async def test_a_write_whose_response_is_lost_is_applied_once(
    fed: Federation, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = await fed["dc1"].servers["server-1"].federation.connection("dc2")
    methods, attempts = fed["dc2"].servers["server-1"].rpc.methods.unary, []
    apply = methods[wire.APPLY]

    async def apply_and_disconnect(call: Call) -> bytes:
        attempts.append(await apply(call))
        link.abort()
        return attempts[-1]

    monkeypatch.setitem(methods, wire.APPLY, apply_and_disconnect)
    assert await fed["dc1"].put(f"/v1/kv/lost/{node}?dc=dc2&cas=0", b"x", node=node) is True
    assert len(attempts) == 2


@through
async def test_a_watch_ends_early_if_nobody_reads_its_large_results(fed: Federation, node: str) -> None:
    dc1, key = fed["dc1"], f"large/{node}"

    def watching() -> list[str]:
        watches = {name: cast(Any, dc1.backend(name).at("dc2")).watches for name in dc1.nodes}
        return [name for name in watches if any(watch.request.params == {"key": key} for watch in watches[name])]

    await fed["dc2"].put(f"/v1/kv/{key}", b"small")
    await dc1.get(f"/v1/kv/{key}?dc=dc2&stale", node=node)
    assert node in watching()
    async with asyncio.timeout(PATIENCE_S):
        while watching():
            await fed["dc2"].put(f"/v1/kv/{key}", value := os.urandom(200_000))
    assert (await dc1.request("GET", f"/v1/kv/{key}?dc=dc2&stale&raw", node=node)).body == value


async def test_a_ping_behind_a_slow_upload_does_not_take_the_link_down(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    link, held = await fed["dc1"].servers["server-1"].federation.connection("dc2"), []
    call, pings = link.call, []

    async def counted(method: str, body: bytes, timeout_s: float) -> bytes:
        pings.extend([method] * (method == PING))
        return await call(method, body, timeout_s)

    with monkeypatch.context() as patch:
        patch.setattr(link, "_write", held.append)
        write = asyncio.ensure_future(fed["dc1"].put("/v1/kv/slow?dc=dc2", bytes(500_000)))
        await eventually(lambda: link.is_uploading)
        patch.setattr(link, "call", counted)
        await eventually(lambda: len(pings) >= 2 or link.closed)
    link._write(b"".join(held))
    assert (await write, link.closed) == (True, False)


async def test_an_agent_uploads_on_a_connection_of_its_own(fed: Federation) -> None:
    backend = cast(Any, fed["dc1"].backend("client-1"))

    async def chunks() -> AsyncIterator[bytes]:
        yield b"not a snapshot"

    main = backend.link.open_connection()
    main.upload = None  # an upload on the agent's own connection would fail the test
    with pytest.raises(NodeError, match=r"snapshot|archive|backup"):
        await backend.at("dc2").snapshot_restore(chunks())
    del main.upload
    assert backend.link.open_connection() is main


async def test_an_agent_without_servers_does_not_blame_the_other_datacenter(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_server(timeout_s: float) -> None:
        raise Unreachable("no server can be reached")

    backend = cast(Any, fed["dc1"].backend("client-1"))
    monkeypatch.setattr(backend.link, "connection", no_server)
    with pytest.raises(NoPath, match="'dc2': this agent cannot reach the servers of its own datacenter"):
        await backend.at("dc2").apply(commands.KVSet("unsent", b""), timeout_s=0.1)


async def test_during_an_outage_only_watched_results_are_served(fed: Federation) -> None:
    dc1, dc2, nodes = fed["dc1"], fed["dc2"], ("server-1", "client-1")
    await dc2.put("/v1/kv/outage", b"old")
    index = (await dc1.request("GET", "/v1/kv/outage?dc=dc2")).headers["X-Consul-Index"]
    path = f"/v1/kv/outage?dc=dc2&raw&index={index}"
    for node in nodes:
        await dc1.request("GET", path + "&wait=1ms", node=node)
    watchers = [asyncio.ensure_future(dc1.request("GET", path, node=node)) for node in nodes]
    consistent = asyncio.ensure_future(dc1.request("GET", path + "&consistent", node="client-1"))
    await fed.partition("dc2")
    await dc2.put("/v1/kv/outage", b"new")
    assert (await consistent).status == 500
    for node in nodes:
        await eventually(lambda: all(watch.outage for watch in cast(Any, dc1.backend(node).at("dc2")).watches))  # noqa: B023
        for options in ("", "&stale", "&cached", f"&index={index}&wait=1ms"):
            stale = await dc1.request("GET", f"/v1/kv/outage?dc=dc2&raw{options}", node=node)
            assert (stale.body, stale.headers["X-Consul-KnownLeader"]) == (b"old", "false"), (node, options)
            assert int(stale.headers["X-Consul-LastContact"]) >= 2000
        for method, target in (
            ("GET", "outage?consistent&"), ("GET", "outage?max_stale=1s&"), ("GET", "other?"),
            ("GET", "other?stale&"), ("PUT", "outage?"),
        ):  # fmt: skip
            async with promptly(2.0):
                failed = await dc1.request(method, f"/v1/kv/{target}dc=dc2", node=node)
            assert (failed.status, failed.text.partition(":")[0]) == (500, "No path to datacenter 'dc2'"), target
    (link,) = (await dc1.get("/v1/operator/federation", node="client-1"))["Links"]
    assert (link["State"], "did not respond" in link["LastError"], link["DownForMs"] >= 2000) == ("down", True, True)
    await fed.heal()
    assert [(item.body, item.headers["X-Consul-KnownLeader"]) for item in await asyncio.gather(*watchers)] == [
        (b"new", "true")
    ] * 2
