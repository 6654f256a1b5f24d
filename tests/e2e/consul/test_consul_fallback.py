"""One datacenter moves to Lictor while another still runs real Consul, which ``CONSUL_PROGRAM`` names."""

import asyncio
import base64
import contextlib
import json
import os
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.commands.from_consul.scope import scope_notes, without_fallback
from cli.errors import EXIT_UNKNOWN, UserFacingError
from cli.main import main
from node.api.client.exchange import ResponseStream
from node.migration.importing.importer import Importer
from tests.support.consul.discovery_across_datacenters import (
    Agent,
    assert_dns_and_failover,
    assert_translated_http,
    populate,
)
from tests.support.nodes.dev_agent import LICTOR, answers, running, typed
from tests.support.nodes.federation import Datacenter, federation
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.external

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
needs_consul = pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    """Two federated Consul servers, dc1 and dc2, with the data of `populate`."""
    directory, agents, first_wan = tmp_path_factory.mktemp("consul"), [], 0
    with contextlib.ExitStack() as stack:
        for name in ("dc1", "dc2"):
            ports = dict(zip(("http", "dns", "server", "serf_lan", "serf_wan"), free_ports(5), strict=True))
            config = {"datacenter": name, "translate_wan_addrs": True, "ports": ports | {"grpc": -1},
                      "retry_join_wan": [f"127.0.0.1:{first_wan}"] if first_wan else [], "node_name": f"old-{name}",
                      "disable_update_check": True, "connect": {"enabled": False}}  # fmt: skip
            path, log = directory / f"{name}.json", directory / f"{name}.log"
            path.write_text(json.dumps(config))
            stack.enter_context(running(CONSUL, "agent", "-dev", "-bind=127.0.0.1", f"-config-file={path}", log=log))
            address = f"127.0.0.1:{ports['http']}"
            wait_until(lambda at=address: answers(at, [CONSUL]), explain=log.read_text)
            agents.append(Agent(ports["http"], ports["dns"]))
            first_wan = ports["serf_wan"]
        dc1, dc2 = agents
        listed = lambda: typed(f"127.0.0.1:{dc1.http}", [CONSUL], "catalog", "datacenters")  # noqa: E731
        wait_until(lambda: "dc2" in listed())
        asyncio.run(populate(dc1, dc2))
        yield dc1, dc2


@contextlib.asynccontextmanager
async def lictor_dc1(
    directory: Path, consul_port: int, *, acl: bool = False
) -> AsyncIterator[tuple[Datacenter, Agent]]:
    settings = f'translate_wan_addrs = true\n[consul_fallback]\naddress = "127.0.0.1:{consul_port}"'
    async with federation(directory, datacenters=1, acl=acl, settings={"dc1": settings}) as fed:
        node = fed["dc1"].config.node("server-1")
        yield fed["dc1"], Agent(node.http_port, node.dns_port)


async def run_import(lictor: Agent, consul: Agent, *flags: str) -> str:
    words = ("import", "-from", f"127.0.0.1:{consul.http}", *flags)
    return await asyncio.to_thread(typed, f"127.0.0.1:{lictor.http}", LICTOR, *words)


@needs_consul
async def test_the_expected_results_are_those_of_consul(consul: tuple[Agent, Agent]) -> None:
    await assert_dns_and_failover(consul[0])
    await assert_translated_http(*consul)


@needs_consul
async def test_a_moved_datacenter_still_reaches_the_others(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    old, dc2 = consul
    async with lictor_dc1(tmp_path, old.http) as (datacenter, new):
        await run_import(new, old)
        assert "Nothing to do" in await run_import(new, old)
        await assert_dns_and_failover(new)
        await assert_translated_http(new, dc2)
        assert await new.dig("none.query.dc2.consul") == "NXDOMAIN"

        path = "/v1/kv/a%20b/%25c"
        assert await datacenter.put(f"{path}?dc=DC2&flags=7", b"\xff") is True
        first = await datacenter.request("GET", f"{path}?dc=dc2")
        assert [(row["Key"], row["Flags"]) for row in first.json()] == [("a b/%c", 7)]
        blocked = asyncio.create_task(datacenter.get(f"{path}?dc=dc2&index={first.headers['X-Consul-Index']}"))
        await dc2.call("PUT", path, 1)
        assert base64.b64decode((await blocked)[0]["Value"]) == b"1"
        assert await new.call("GET", path) == await old.call("GET", path) == 404

        await datacenter.put("/v1/catalog/register", {"Datacenter": "dc2", "Node": "z", "Address": "10.2.0.9"})
        assert await dc2.dig("z.node.consul") == ["10.2.0.9"]
        assert await new.dig("z.node.consul") == "NXDOMAIN"
        unknown = await datacenter.request("PUT", "/v1/kv/key?dc=dc9", b"")
        assert (unknown.status, unknown.text.startswith("No path to datacenter 'dc9'")) == (500, True)


@needs_consul
async def test_no_write_lands_in_the_fallback_agents_datacenter(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    old, dc2 = consul
    async with lictor_dc1(tmp_path, old.http) as (datacenter, new):
        for named in ({}, {"datacenter": ""}, {"Datacenter": "DC2"}):
            await datacenter.put("/v1/catalog/register?dc=dc2", {"Node": "y", "Address": "10.2.0.8", **named})
            assert await dc2.call("GET", "/v1/catalog/node/y") is not None
            assert await old.call("GET", "/v1/catalog/node/y") is None
            await datacenter.put("/v1/catalog/deregister?dc=dc2", {"Node": "y", **named})
            assert await dc2.call("GET", "/v1/catalog/node/y") is None
        for body in ({"Node": "y", "Address": "10.2.0.8", "DATACENTER": "dc1"}, []):
            assert await new.call("PUT", "/v1/catalog/register?dc=dc2", body) == 400
        for path in (
            "token",
            "token/id/clone",
            "auth-method",
            "binding-rule/id",
            "bootstrap",
            "create",
            "destroy/id",
        ):
            response = await datacenter.request("PUT", f"/v1/acl/{path}?dc=dc2", {})
            assert (response.status, "a Consul agent in dc2" in response.text) == (400, True)


@needs_consul
async def test_intentions_are_managed_in_a_consul_datacenter(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    old, dc2 = consul
    async with lictor_dc1(tmp_path, old.http) as (_, new):
        for command, actions in (
            ("create", ["allow"]),
            ("create -replace -deny", ["deny"]),
            ("get", ["deny"]),
            ("delete", []),
            ("create -replace", ["allow"]),
            ("delete", []),
        ):
            words = ("intentions", *command.split(), "-datacenter", "dc2", "x", "y")
            await asyncio.to_thread(typed, f"127.0.0.1:{new.http}", LICTOR, *words)
            assert [row["Action"] for row in await dc2.call("GET", "/v1/connect/intentions")] == actions


@needs_consul
async def test_a_nested_row_does_not_choose_the_datacenter(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    old, dc2 = consul
    async with lictor_dc1(tmp_path, old.http) as (datacenter, new):
        node, service = {"Node": "n", "Address": "192.0.2.9"}, {"Service": "s", "Datacenter": "dc2"}
        write = {"KV": {"Verb": "set", "Key": "misplaced"}}
        for path, body in (
            ("/v1/txn", [write, {"Node": {"Verb": "set", "Node": node | {"Datacenter": "dc2"}}}]),
            ("/v1/txn", [write, {"Service": {"Verb": "set", "Node": "a", "Service": service}}]),
            ("/v1/catalog/register", node | {"Service": service}),
        ):
            assert await new.call("PUT", path, body) == 400
        for named, status in (("dc1", 400), ("DC2", 200)):
            operation = {"node": {"Verb": "set", "Node": node | {"datacenter": named}}}
            assert await dc2.call("GET", "/v1/catalog/node/n") is None
            assert (await datacenter.request("PUT", "/v1/txn?dc=dc2", [operation])).status == status
        await dc2.call("PUT", "/v1/catalog/deregister", {"Node": "n"})
        assert await dc2.call("GET", "/v1/kv/misplaced") == await new.call("GET", "/v1/kv/misplaced") == 404


@needs_consul
async def test_commands_that_consul_lacks_say_so(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    (entry := tmp_path / "entry.hcl").write_text('Kind = "service-defaults"\nName = "web"\n')
    async with lictor_dc1(tmp_path / "dc", consul[0].http) as (_, new):
        commands = {"status": "-check", "why": "a b", "apply": str(entry), "export": "", "top": "-once"}
        for command, arguments in commands.items():
            words = (*command.split(), "-datacenter", "dc2", *arguments.split())
            with pytest.raises(AssertionError, match="dc2 runs Consul, which lacks this feature"):
                await asyncio.to_thread(typed, f"127.0.0.1:{new.http}", LICTOR, *words)


@needs_consul
async def test_an_import_never_writes_to_a_consul_datacenter(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    async with lictor_dc1(tmp_path, consul[0].http) as (_, new):
        with pytest.raises(AssertionError, match="no Lictor cluster named dc2"):
            await run_import(new, consul[0], "-datacenter", "dc2")
        api = await asyncio.to_thread(without_fallback, Api(f"127.0.0.1:{new.http}"))
        api.datacenter = "dc2"  # as if it had been removed from the federation during a -watch
        with pytest.raises(UserFacingError, match="No path to datacenter 'dc2'"):
            await asyncio.to_thread(api.put, "/v1/kv/imported", b"")


@needs_consul
async def test_an_import_never_writes_to_a_consul_agent(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    dc1, dc2 = consul
    snapshot, address = str(tmp_path / "old.snap"), f"127.0.0.1:{dc1.http}"
    await asyncio.to_thread(typed, address, [CONSUL], "snapshot", "save", snapshot)
    with pytest.raises(AssertionError, match="runs Consul, not Lictor"):
        await asyncio.to_thread(typed, address, LICTOR, "import", "-from", snapshot)
    for flags in ((), ("-watch",), ("-services-back",)):
        with pytest.raises(AssertionError, match="runs Consul, not Lictor"):
            await run_import(dc1, dc2, *flags)
    assert "Nothing was written" in await run_import(dc1, dc2, "-dry-run")
    with pytest.raises(UserFacingError, match="runs Consul, not Lictor"):  # the host is rolled back during a -watch
        await asyncio.to_thread(Importer(Api(f"127.0.0.1:{dc2.http}"), Api(address), prune=True).step)
    with pytest.raises(UserFacingError, match="runs Consul, not Lictor"):  # or in the middle of a pass
        await asyncio.to_thread(without_fallback(Api(address)).put, "/v1/kv/imported", b"")


@needs_consul
async def test_an_import_names_the_other_datacenters_that_it_involves(
    consul: tuple[Agent, Agent], tmp_path: Path
) -> None:
    old = Api(f"127.0.0.1:{consul[0].http}")
    async with federation(tmp_path, settings={"dc2": 'primary_datacenter = "dc1"'}) as fed:
        primary, secondary = (Api(fed[name].config.node("server-1").http_endpoint) for name in ("dc1", "dc2"))
        assert await asyncio.to_thread(list, scope_notes(old, primary, prune=True)) == []
        source, sharing = await asyncio.to_thread(list, scope_notes(old, secondary, prune=True))
    assert "Consul's datacenter dc1 into datacenter dc2" in source
    assert "-prune deletes entries and intentions, in every datacenter" in sharing


@needs_consul
async def test_the_others_still_find_moved_services(consul: tuple[Agent, Agent], tmp_path: Path) -> None:
    old, dc2 = consul
    async with lictor_dc1(tmp_path, old.http) as (datacenter, new):
        service = {"Name": "shop", "Port": 80, "Tags": ["v2"], "Check": {"TTL": "1h", "Status": "passing"},
                   "Address": "10.1.0.1", "Connect": {"SidecarService": {}}}  # fmt: skip
        await datacenter.put("/v1/agent/service/register", service)
        await datacenter.put("/v1/agent/service/register", {"Name": "cart"})
        assert "+ external node server-1-lictor" in await run_import(new, old, "-services-back")
        assert await dc2.dig("v2.shop.service.dc1.consul") == ["10.1.0.1"]
        assert sorted(await old.call("GET", "/v1/catalog/services")) == ["cart", "consul", "shop"]
        assert "Nothing to do" in await run_import(new, old, "-services-back")
        with pytest.raises(AssertionError, match="-from is in datacenter dc2"):
            await run_import(new, consul[1], "-services-back")
        assert "server-1-lictor" not in await run_import(new, old, "-dry-run")

        tags = (await datacenter.get("/v1/agent/service/shop"))["TaggedAddresses"]
        await datacenter.put("/v1/agent/service/register", service | {"Address": "10.1.0.2", "TaggedAddresses": tags})
        async with asyncio.timeout(PATIENCE_S):
            while await new.dig("shop.service.consul") != ["10.1.0.2"]:  # noqa: ASYNC110 - polls DNS
                await asyncio.sleep(0.02)
        await run_import(new, old, "-services-back")
        assert await dc2.dig("shop.service.dc1.consul") == ["10.1.0.2"]

        await datacenter.put("/v1/agent/check/fail/service:shop")
        await datacenter.put("/v1/agent/service/deregister/cart")
        async with asyncio.timeout(PATIENCE_S):
            while await datacenter.get("/v1/health/service/shop?passing"):  # noqa: ASYNC110 - polls the API
                await asyncio.sleep(0.02)
        await run_import(new, old, "-services-back")
        assert await dc2.dig("shop.service.dc1.consul") == await dc2.dig("cart.service.dc1.consul") == "NXDOMAIN"

        await run_import(new, old, "-remove-services-back")
        assert [node["Node"] for node in await old.call("GET", "/v1/catalog/nodes")] == ["old-dc1"]


async def test_tokens_lost_connections_and_an_outage(tmp_path: Path) -> None:
    """The Consul agent is a mock that lists dc2, and closes the connection on any other request."""
    heads: list[str] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            if "/v1/catalog/datacenters" in head:
                writer.write(b'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 7\r\n\r\n["dc2"]')
            else:
                heads.append(head)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as mock:
        async with lictor_dc1(tmp_path, mock.sockets[0].getsockname()[1], acl=True) as (datacenter, new):
            lost = await datacenter.request("PUT", "/v1/kv/key?dc=dc2&token=hunter2", token="")
            assert "outcome of this write is unknown" in lost.text
            assert "http_max_conns_per_client" in lost.text
            assert "hunter2" not in lost.text
            await datacenter.request("DELETE", "/v1/kv/key?dc=dc2", token="")
            assert [head.partition(" HTTP")[0] for head in heads] == [
                "PUT /v1/kv/key?dc=dc2",
                "DELETE /v1/kv/key?dc=dc2",
            ]
            assert "X-Consul-Token: hunter2\r\n" in heads[0]
            assert "X-Consul-Token: anonymous\r\n" in heads[1]
            assert "is safe" not in lost.text

            address = datacenter.config.node("server-1").http_endpoint
            command = ["kv", "put", "-datacenter", "dc2", "-http-addr", address, "-token", "hunter2", "key", "value"]
            assert await asyncio.to_thread(main, command) == EXIT_UNKNOWN
            assert len(heads) == 3, "Consul ignores request ids, so the command must not repeat the write"

            mock.close()
            down = await datacenter.request("PUT", "/v1/kv/key?dc=dc2")
            assert "No path to datacenter 'dc2'" in down.text
            assert await new.dig("web.service.dc2.consul") == "SERVFAIL"
            assert await datacenter.get("/v1/catalog/datacenters") == ["dc1", "dc2"]


@pytest.mark.parametrize(("status", "drops_response"), [(503, False), (504, False), (200, True)])
async def test_the_cli_sends_a_write_to_consul_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, drops_response: bool
) -> None:
    """A load balancer in front of Consul fails, or the CLI loses the Lictor agent's first response."""
    writes: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            if is_write := (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"PUT"):
                writes.append(head)
            code = status if is_write else 200
            writer.write(b'HTTP/1.1 %d X\r\nConnection: close\r\nContent-Length: 7\r\n\r\n["dc2"]' % code)

    def drop_response(sock: socket.socket) -> None:
        monkeypatch.setattr("node.api.client.client.ResponseStream", ResponseStream)
        ResponseStream(sock).read()
        raise ConnectionResetError

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as mock:
        async with lictor_dc1(tmp_path, mock.sockets[0].getsockname()[1]) as (_, new):
            if drops_response:
                monkeypatch.setattr("node.api.client.client.ResponseStream", drop_response)
            command = ["kv", "put", "-datacenter", "dc2", "-http-addr", f"127.0.0.1:{new.http}", "key", ""]
            assert (await asyncio.to_thread(main, command), len(writes)) == (EXIT_UNKNOWN, 1)


async def test_status_reports_a_fallback_that_is_down(tmp_path: Path) -> None:
    async with lictor_dc1(tmp_path, free_ports(1)[0]) as (dc1, _):
        status = json.loads((await dc1.request("GET", "/v1/mesh/status")).body)
    assert not status["Healthy"]
    assert "still run Consul fail: the Consul agent at" in status["Troubles"][0]["Text"]


@needs_consul
async def test_status_accepts_a_fallback_that_works(tmp_path: Path, consul: tuple[Agent, Agent]) -> None:
    async with lictor_dc1(tmp_path, consul[0].http) as (dc1, _):
        assert json.loads((await dc1.request("GET", "/v1/mesh/status")).body)["Troubles"] == []
