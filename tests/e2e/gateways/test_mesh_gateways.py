"""Calls between federated datacenters through mesh gateways, with real agents and proxies."""

import asyncio
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from cli.errors import UserFacingError
from proxy.mesh_gateway.greeting import TICKET_BYTES, TICKET_PREFIX
from proxy.net.hello import ALERT_BUSY, ALERT_UNRECOGNIZED_NAME
from raftstate.model.rows.mesh_gateway import CONTROL_ROUTE, RoutedName, instance_route
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.peering import clusters, export, peer
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.linked_mesh import Workload, allow

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def nothing_is_distant(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests count sessions, and their one busy event loop can make a ping through gateways slow."""
    monkeypatch.setattr("proxy.clusters.session_group.DISTANT_S", PATIENCE_S)


async def set_mode(datacenter: Datacenter, mode: str) -> None:
    await datacenter.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "MeshGateway": {"Mode": mode}})


async def until_path(caller: Workload, mode: str, gateways: int, beyond: int = 0) -> None:
    def current() -> list[tuple[str, int, int]]:
        paths = caller.config.upstreams[0].gateway_paths.values()
        return [(path.mode, len(path.addresses), len(path.beyond)) for path in paths]

    await eventually(lambda: current() == [(mode, gateways, beyond)])


def client_hello(server_name: str) -> bytes:
    outgoing = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=server_name)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


async def response_to(gateway: Gateway, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    try:
        writer.write(data)
        return await asyncio.wait_for(reader.read(7), PATIENCE_S)
    except ConnectionError:
        return b""
    finally:
        writer.close()


async def gateway_health(datacenter: Datacenter) -> dict[str, Any]:
    return dict((await datacenter.get("/v1/mesh/gateways/mesh-gateway"))["Health"])


async def test_modes_failover_and_draining(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await allow(dc2, "web", "api")
        await Workload(stack, dc2, "api").start()
        web = await Workload(stack, dc1, "web").start("api@dc2")
        near = [await Gateway(stack, dc1, f"near-{n}").start(drain_s=PATIENCE_S) for n in (1, 2)]
        far = [await Gateway(stack, dc2, f"far-{n}").start(drain_s=PATIENCE_S) for n in (1, 2)]

        def relayed() -> tuple[int, int]:
            return sum(item.relayed("outbound") for item in near), sum(item.relayed("inbound") for item in far)

        await web.until_reply("api", "api@dc2")
        direct = await web.connect("api")
        assert (await direct.ask(), relayed()) == ("api@dc2", (0, 0))

        await set_mode(dc1, "remote")
        await eventually(lambda: relayed() == (0, 1))
        await until_path(web, "remote", 2)
        await eventually(lambda: all(item.proxy.config.mesh_gateway.clusters["dc2"].gateways for item in near))
        await set_mode(dc1, "local")
        await eventually(lambda: relayed() == (1, 2))
        assert {await web.call("api") for _ in range(20)} == {"api@dc2"}
        assert relayed() == (1, 2), "new connections are streams of the open session"
        assert await direct.ask() == "api@dc2", "a change of mode cuts no connection"

        # A draining gateway on either side exits as soon as its sessions have moved, and no call fails meanwhile.
        for gateways in (far, near):
            await eventually(lambda: sum(item.state.connections for item in gateways) == 1)  # noqa: B023
            (used,) = (item for item in gateways if item.state.connections)
            stopping = asyncio.ensure_future(used.stop())
            async with asyncio.timeout(PATIENCE_S / 2):
                while not stopping.done():
                    assert await web.call("api") == "api@dc2"
        await until_path(web, "local", 1, 1)
        assert (await gateway_health(dc1))["Text"].startswith("1 of 2 instances of the gateway mesh-gateway are down")

        # The registration's own mode wins, and survives the sidecar's registration of itself.
        sidecar = await dc1.get("/v1/agent/service/web-1-sidecar-proxy")
        sidecar["Proxy"]["Upstreams"][0]["MeshGateway"] = {"Mode": "remote"}
        fields = {name: sidecar[name] for name in ("ID", "Kind", "Port", "Proxy")}
        await dc1.put("/v1/agent/service/register", fields | {"Name": sidecar["Service"]})
        await until_path(web, "remote", 1)
        await web.stop()
        await web.start("api@dc2")
        await until_path(web, "remote", 1)
        (upstream,) = (await dc1.get("/v1/agent/service/web-1-sidecar-proxy"))["Proxy"]["Upstreams"]
        assert (upstream["MeshGateway"], await web.call("api")) == ({"Mode": "remote"}, "api@dc2")


async def test_a_gateway_relays_only_to_what_is_registered(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        policy = await dc1.put(
            "/v1/acl/policy", {"Name": "g", "Rules": 'service "mesh-gateway" { policy = "write" }'}
        )
        token = await dc1.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
        with pytest.raises(UserFacingError, match="lacks permission 'service:read'"):
            await Gateway(stack, dc1).start(token=token["SecretID"])

        api = await Workload(stack, dc1, "api").start()
        gateway = await Gateway(stack, dc1).start()
        routing = gateway.proxy.config.mesh_gateway
        await eventually(lambda: bool(routing.clusters))
        own, other = routing.own_label, routing.clusters["dc2"].label
        route = instance_route("server-1", "api", "api-1")
        assert (await response_to(gateway, client_hello(RoutedName(route, own).server_name())))[:1] == b"\x16"
        for name in (
            "127.0.0.1.example",
            RoutedName(instance_route("server-1", "api", "api-2"), own).server_name(),
            RoutedName(instance_route("server-1", "mesh-gateway", "gateway-1"), own).server_name(),
            RoutedName(route, "unlinked").server_name(),
            RoutedName(CONTROL_ROUTE, own).server_name(),
        ):
            assert await response_to(gateway, client_hello(name)) == ALERT_UNRECOGNIZED_NAME, name
        assert await response_to(gateway, b"GET / HTTP/1.1\r\n\r\n") == b""
        assert await response_to(gateway, TICKET_PREFIX + bytes(TICKET_BYTES)) == b""
        assert gateway.count("lictor_refused_total", reason="bad-ticket") == 1

        outbound = RoutedName(route, other).server_name()
        assert await response_to(gateway, client_hello(outbound)) == ALERT_BUSY
        health = await poll(lambda: gateway_health(dc1), lambda health: health["State"] == "failing")
        assert "cut off from datacenter dc2: there is no mesh gateway" in health["Text"]

        await Gateway(stack, dc2).start(wan_port=gateway.port)  # a mistake that would make connections go in circles
        await eventually(lambda: bool(routing.clusters["dc2"].gateways))
        assert await response_to(gateway, client_hello(outbound)) == ALERT_UNRECOGNIZED_NAME
        assert gateway.count("lictor_refused_total", reason="loop") == 1

        await api.stop()
        await dc1.put("/v1/agent/service/deregister/api-1")
        await eventually(lambda: route not in routing.routes and not gateway.state.connections)


async def test_a_cluster_behind_nat_is_reached_by_reverse_dialing(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed.add("dc2", join="dc1", dialable=False)
        await dc2.start()
        await fed.wait_for_mesh()
        await allow(dc2, "web", "api")
        await Workload(stack, dc2, "api").start()
        web = await Workload(stack, dc1, "web").start("api@dc2")
        why = await poll(
            lambda: dc1.get("/v1/mesh/why?source=web&destination=api@dc2"), lambda why: why["Cause"] == "port"
        )
        assert why["Remedy"].startswith("start a mesh gateway")
        public = await Gateway(stack, dc1).start()
        await poll(lambda: dc1.get("/v1/internal/ui/service-kinds"), bool)
        health = await poll(lambda: gateway_health(dc1), lambda health: health["State"] == "failing")
        assert "it is behind NAT, and none of its mesh gateways has a control connection" in health["Text"]

        hidden = [await Gateway(stack, dc2, f"hidden-{n}").start(wan_port=free_ports(1)[0]) for n in (1, 2)]

        def controls() -> int:
            return public.state.clusters[0].control_connections

        await eventually(lambda: controls() == 2)
        await until_path(web, "local", 1, 2)
        await web.until_reply("api", "api@dc2")
        assert {await web.call("api") for _ in range(20)} == {"api@dc2"}
        (used,) = (item for item in hidden if item.relayed("inbound"))
        assert used.relayed("inbound") == 1, "one ticket serves all calls"

        await used.stop()
        await web.until_reply("api", "api@dc2")
        assert controls() == 1

        # Another service of the linked cluster has a trusted certificate, but gets no tickets.
        other = await Workload(stack, dc2, "other").start()
        assert other.config.material is not None
        reader, writer = await asyncio.open_connection(
            "127.0.0.1",
            public.port,
            ssl=other.config.material.client_for(mux=False, http2=False),
            server_hostname=RoutedName(CONTROL_ROUTE, public.proxy.config.mesh_gateway.own_label).server_name(),
        )
        with suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(TICKET_BYTES), PATIENCE_S) == b""
        writer.transport.abort()

        await dc2.put("/v1/connect/revocations", {"Kind": "service", "Value": "mesh-gateway"})
        await eventually(lambda: controls() == 0)


async def test_a_peer_reaches_only_exported_services_and_its_own_gateways(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={}) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        await peer(us, eu, "us", "eu")
        await export(us, eu=["api"])
        for service in ("api", "private"):
            await Workload(stack, us, service).start()
        gateway = await Gateway(stack, us).start()
        routing = gateway.proxy.config.mesh_gateway
        assert {route.service for route in routing.routes.values()} == {"api"}

        received: list[bytes] = []

        async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            received.append(await reader.read(4096))
            writer.close()

        internal = await stack.enter_async_context(await asyncio.start_server(record, "127.0.0.1", 0))
        await Gateway(stack, eu).start(wan_port=internal.sockets[0].getsockname()[1])
        await eventually(lambda: any(item.gateways for item in routing.clusters.values()))
        hello = client_hello(RoutedName("anything", routing.clusters["peer:eu"].label).server_name())
        assert await response_to(gateway, hello) == ALERT_BUSY
        assert [b"anything" in data for data in received] == [False]
        assert "did not prove that it is the peer's gateway" in gateway.state.clusters[0].problem

        # A sidecar that dials an address of the peer's choice sends a ClientHello there, and none of the app's data.
        proxy = {"DestinationServiceName": "db", "DestinationServiceID": "db-1"}
        port = internal.sockets[0].getsockname()[1]
        body = {"Name": "db-sidecar-proxy", "Kind": "connect-proxy", "Port": port, "Proxy": proxy}
        await eu.put("/v1/agent/service/register", body)
        await export(eu, us=["db"])
        web = await Workload(stack, us, "web").start("db@eu.peer")
        for mode in ("none", "remote", "local"):
            await us.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "MeshGateway": {"Mode": mode}})
            await eventually(
                lambda: (
                    any(web.config.upstreams[0].targets.values())
                    and [path.mode for path in web.config.upstreams[0].gateway_paths.values()]
                    == ([] if mode == "none" else [mode])  # noqa: B023 - awaited within the iteration
                )
            )
            received.clear()
            connection = await web.connect("db")
            connection.writer.write(b"secret")
            await connection.closed()
            assert {(data[:2], b"secret" in data) for data in received} == {(b"\x16\x03", False)}, mode
        assert {route.service for route in routing.routes.values()} == {"api"}, "a peer's instance gets no route"
