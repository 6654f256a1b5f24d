"""What a peer's exported protocol, resolver and splitter mean for the calls of both kinds of proxy."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from cli.api.client import Api
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.run import Runner
from tests.support.apps.grpc_echo import GrpcEcho
from tests.support.datacenters.peers import grpc_versions, set_entry, why
from tests.support.datacenters.replication import lictor
from tests.support.diagnosis.advice import commands_in
from tests.support.envoy.across_clusters import EnvoyWorkload
from tests.support.envoy.sidecars import need_envoy
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters, export, peer
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload, allow
from tests.support.sidecars.reserved_plan import with_reserved_ports

pytestmark = pytest.mark.slow


@asynccontextmanager
async def sidecar(cluster: Datacenter, service: str, version: str, port: int) -> AsyncIterator[None]:
    instance = f"{service}-{version}"
    await cluster.put("/v1/agent/service/register", {"Name": service, "ID": instance, "Port": port})
    plan = SidecarPlan(service, instance, port, drain_s=0, preserved_fields={})
    runner = Runner(with_reserved_ports(plan), Api(f"http://{cluster.config.node('server-1').http_endpoint}"))
    task = asyncio.ensure_future(runner.run())
    try:
        yield
    finally:
        runner.stopping.set()
        await task


async def start_exports(stack: AsyncExitStack, us: Datacenter, eu: Datacenter, caller: str) -> None:
    """Export ``api``, whose instances v1 and v2 respond with their name, and the gRPC service ``rpc``."""

    async def respond(version: str, request: web.BaseRequest) -> web.StreamResponse:
        if request.path != "/socket":
            return web.Response(text=version)
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.send_str(await socket.receive_str())
        await socket.close()
        return socket

    await peer(us, eu, "us", "eu")
    await export(eu, us=["api", "rpc"])
    for version, port in zip(("v1", "v2"), free_ports(2), strict=True):
        runner = web.ServerRunner(web.Server(partial(respond, version)))
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await stack.enter_async_context(sidecar(eu, "api", version, port))
        echo = await stack.enter_async_context(GrpcEcho(version))
        await stack.enter_async_context(sidecar(eu, "rpc", version, echo.port))
    for service in ("api", "rpc"):
        await set_entry(eu, "defaults", service, Protocol="http")
        await allow(eu, caller, service, Peer="us")


async def versions(port: int) -> set[str]:
    """Return who responds to the requests of one connection."""
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        with suppress(aiohttp.ClientError):
            return {await (await session.get("/")).text() for _ in range(40)}
    return set()


async def echo_over_websocket(port: int) -> str:
    async with aiohttp.ClientSession() as session, session.ws_connect(f"http://127.0.0.1:{port}/socket") as socket:
        await socket.send_str("hello")
        return await socket.receive_str()


@pytest.mark.parametrize("proxy", ["built-in", "envoy"])
async def test_calls_follow_the_export(tmp_path: Path, proxy: str) -> None:
    if proxy == "envoy":
        need_envoy()
    async with clusters(tmp_path, us={"xds": True, "clients": 1}, eu={}) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        await start_exports(stack, us, eu, "web")
        if proxy == "envoy":
            upstreams: Any = {name: {"DestinationName": name, "DestinationPeer": "eu"} for name in ("api", "rpc")}
            ports = (await EnvoyWorkload(stack, us, "web").run(**upstreams)).ports
        else:
            ports = (
                await Workload(stack, us, "web", "client-1").start("api@eu.peer,rpc@eu.peer")
            ).runner.ports.upstreams
        seen = partial(versions, ports["api"])
        subsets = {name: {"Filter": f'Service.Proxy.DestinationServiceID == "api-{name}"'} for name in ("v1", "v2")}
        await set_entry(eu, "resolver", "api", Subsets=subsets, DefaultSubset="v1")
        await eventually(seen, equals={"v1", "v2"})
        await eventually(partial(grpc_versions, ports["rpc"]), equals={b"v1", b"v2"})
        assert await echo_over_websocket(ports["api"]) == "hello"

        gateway = await Gateway(stack, eu).start()
        entry = await eu.get("/v1/config/exported-services/default")
        entry["Services"][0]["ApplyResolverAndSplitter"] = True
        await eu.put("/v1/config", entry)
        await lictor(eu, "services export -name api -consumer-peers asia")
        await eventually(seen, equals={"v1"})
        for weight, expected in ((100, {"v2"}), (50, {"v1", "v2"}), (0, {"v1"})):
            splits = [{"Weight": 100 - weight, "ServiceSubset": "v1"}, {"Weight": weight, "ServiceSubset": "v2"}]
            await set_entry(eu, "splitter", "api", Splits=splits)
            await eventually(seen, equals=expected)
        assert proxy == "envoy" or "1 of 1 instances" in await why(us, "web", "api@eu.peer", "nothing")
        assert gateway.relayed("inbound") or proxy == "built-in"  # which keeps its direct sessions


async def test_an_ingress_gateway_uses_the_exported_protocol(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={}) as made, AsyncExitStack() as stack:
        us, eu, (port,) = made["us"], made["eu"], free_ports(1)
        await start_exports(stack, us, eu, "edge")
        for service, protocol in (("api", "http2"), ("rpc", "grpc")):
            await set_entry(eu, "defaults", service, Protocol=protocol)
            await set_entry(us, "resolver", service, Redirect={"Peer": "eu"})
        socket = {"Path": {"Match": "exact", "Value": "/socket"}}
        rules = [{"Matches": [socket], "Services": [{"Name": "api"}]}, {"Services": [{"Name": "rpc"}]}]
        for entry in (
            {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": port, "Protocol": "http"}]},
            {"Kind": "http-route", "Name": "all", "Parents": [{"Name": "edge"}], "Rules": rules},
        ):
            await us.put("/v1/config", entry)
        await Workload(stack, us, "edge").start(gateway="api-gateway", config={"bind_address": "127.0.0.1"})
        await eventually(partial(grpc_versions, port), equals={b"v1", b"v2"})
        assert await echo_over_websocket(port) == "hello"


@pytest.mark.slow
async def test_why_explains_maintenance_and_redirects_of_an_export(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={}) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        await peer(us, eu, "us", "eu")
        api = {"Name": "api", "Consumers": [{"Peer": "us"}], "ApplyResolverAndSplitter": True}
        await eu.put("/v1/config", {"Kind": "exported-services", "Name": "default", "Services": [api]})
        await allow(eu, "web", "api", Peer="us")
        await Workload(stack, eu, "api").start()
        await Workload(stack, us, "web").start("api@eu.peer")
        await why(us, "web", "api@eu.peer", "nothing")

        await eu.put("/v1/agent/service/maintenance/api-1?enable=true")
        text = await why(us, "web", "api@eu.peer", "unhealthy")
        assert "so calls fail" in text
        assert "is in maintenance mode" in text

        await set_entry(eu, "resolver", "api", Redirect={"Service": "api2"})
        diagnosis = await why(eu, "web@us.peer", "api", "route")
        assert "to api2, which is not exported to peer us" in diagnosis
        text = await why(us, "web", "api@eu.peer", "route")
        assert "is exported, but" in text
        assert "api2" not in text

        advised, _ = commands_in(diagnosis)
        assert advised[:2] == ["services", "export"]
        await lictor(eu, " ".join(advised))
        await Workload(stack, eu, "api2").start()
        assert "to call api2" in await why(eu, "web@us.peer", "api", "denied")
