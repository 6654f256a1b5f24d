"""One sidecar serves an HTTP, a gRPC and a TCP port, each with its own protocol and intentions."""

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
from tests.support.datacenters.peers import grpc_versions, set_entry
from tests.support.datacenters.replication import lictor
from tests.support.envoy.across_clusters import EnvoyWorkload
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters, export, peer
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import App, naming
from tests.support.sidecars.linked_mesh import Connection, Workload, allow
from tests.support.sidecars.reserved_plan import with_reserved_ports

pytestmark = pytest.mark.slow
PROTOCOLS = [{"Name": "http", "Protocol": "http"}, {"Name": "grpc", "Protocol": "grpc"}]


def address_of(cluster: Datacenter) -> str:
    return f"http://{cluster.config.node('server-1').http_endpoint}"


async def start_app(stack: AsyncExitStack, cluster: Datacenter, id: str, names: str = "http grpc db") -> list[Any]:
    """Register an instance of ``api``. Each port responds with the instance's ID and its own name."""

    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response(text=f"{id} http" + " parsed" * ("X-Forwarded-Client-Cert" in request.headers))

    runner, (http_port,) = web.ServerRunner(web.Server(respond)), free_ports(1)
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, "127.0.0.1", http_port).start()
    echo, db = await stack.enter_async_context(GrpcEcho(f"{id} grpc")), await App(naming(f"{id} db")).start()
    stack.push_async_callback(db.stop)
    numbers = {"http": http_port, "grpc": echo.port, "db": db.port}
    ports = [{"Name": name, "Port": numbers[name], "Default": name == "http"} for name in names.split()]
    await register(cluster, id, ports)
    return ports


async def register(cluster: Datacenter, id: str, ports: list[Any]) -> None:
    await cluster.put("/v1/agent/service/register", {"Name": "api", "ID": id, "Ports": ports})


@asynccontextmanager
async def running(cluster: Datacenter, plan: SidecarPlan) -> AsyncIterator[None]:
    runner = Runner(with_reserved_ports(plan), Api(address_of(cluster)))
    task = asyncio.ensure_future(runner.run())
    try:
        yield
    finally:
        runner.stopping.set()
        await task


async def start_api(stack: AsyncExitStack, cluster: Datacenter, id: str, names: str = "http grpc db") -> list[Any]:
    ports = await start_app(stack, cluster, id, names)
    plan = SidecarPlan("api", id, ports[0]["Port"], drain_s=0, preserved_fields={})
    await stack.enter_async_context(running(cluster, plan))
    return ports


async def texts(port: int) -> set[str]:
    """Return the responses to the requests of one connection; for an error, its status."""
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        with suppress(aiohttp.ClientError):
            responses = [(response := await session.get("/"), await response.text()) for _ in range(40)]
            return {text if item.ok else str(item.status) for item, text in responses}
    return set()


async def ask(port: int) -> str:
    """Return the reply to a line on a new connection; empty if the call fails."""
    try:
        connection = Connection(*await asyncio.open_connection("127.0.0.1", port))
    except ConnectionError:
        return ""
    try:
        return await connection.ask()
    finally:
        connection.writer.close()


async def why(cluster: Datacenter, cause: str, port: str = "", source: str = "web") -> str:
    query = f"/v1/mesh/why?source={source}&destination=api&port={port}"
    return str((await poll(lambda: cluster.get(query), lambda result: result["Cause"] == cause))["Text"])


async def is_allowed(cluster: Datacenter, port: str) -> bool:
    return bool(
        (await cluster.get(f"/v1/connect/intentions/check?source=web&destination=api&port={port}"))["Allowed"]
    )


@pytest.mark.parametrize("from_peer", [False, True], ids=["local", "peer"])
async def test_each_port_has_its_protocol_and_its_intention(tmp_path: Path, from_peer: bool) -> None:
    async with clusters(tmp_path, eu={}, **({"us": {}} if from_peer else {})) as made, AsyncExitStack() as stack:
        eu, us = made["eu"], made["us" if from_peer else "eu"]
        api, source = ("api@eu.peer", {"Peer": "us"}) if from_peer else ("api", {})
        if from_peer:
            await peer(us, eu, "us", "eu")
            await export(eu, us=["api"])
        await set_entry(eu, "defaults", "api", Ports=PROTOCOLS)
        await allow(eu, "web", "api", **source)
        ports = await start_api(stack, eu, "one")
        await start_api(stack, eu, "two", "http grpc")  # as in a rollout
        caller = await Workload(stack, us, "web").start(f"{api},{api}:http,{api}:grpc,{api}:db,{api}:admin")
        at = caller.runner.ports.upstreams

        # Both instances respond on one connection only if the caller's sidecar knows the port's protocol.
        for name in ("api", "api-http"):
            await eventually(partial(texts, at[name]), equals={"one http parsed", "two http parsed"})
        await eventually(partial(grpc_versions, at["api-grpc"]), equals={b"one grpc", b"two grpc"})
        assert {await ask(at["api-db"]) for _ in range(10)} == {"one db"}
        assert await ask(at["api-admin"]) == ""

        connection = await caller.connect("api-db")
        assert await connection.ask() == "one db"
        await allow(eu, "web", "api", Ports=["http", "db"], **source)
        await eventually(partial(grpc_versions, at["api-grpc"]), equals=set())
        assert await connection.ask() == "one db"
        assert await texts(at["api"]) == {"one http parsed", "two http parsed"}
        await allow(eu, "web", "api", Ports=["grpc", "http"], **source)
        await connection.closed()
        await eventually(partial(grpc_versions, at["api-grpc"]), equals={b"one grpc", b"two grpc"})

        await allow(eu, "web", "api", **source)
        await eventually(partial(ask, at["api-db"]), equals="one db")
        connection = await caller.connect("api-db")
        assert await connection.ask() == "one db"
        await register(eu, "one", ports[:2])
        await connection.closed()
        await register(eu, "one", ports)
        await eventually(partial(ask, at["api-db"]), equals="one db")


async def test_routing_and_diagnosis(tmp_path: Path) -> None:
    async with clusters(tmp_path, eu={}) as made, AsyncExitStack() as stack:
        eu, (web_port, tcp_port) = made["eu"], free_ports(2)
        await set_entry(
            eu, "defaults", "api", Protocol="http", Ports=[PROTOCOLS[1], {"Name": "db", "Protocol": "tcp"}]
        )
        for id in ("one", "two"):
            await start_api(stack, eu, id)
        caller = await Workload(stack, eu, "web").start("api:http,api:grpc,api:db")
        at = caller.runner.ports.upstreams

        await lictor(eu, "intentions create -port http,grpc web api")
        assert [await is_allowed(eu, port) for port in ("", "grpc", "db")] == [True, True, False]
        assert "allows only ports http, grpc" in await why(eu, "denied", "db")
        await why(eu, "nothing", "grpc")

        async def status_after_a_denial() -> str:
            assert await ask(at["api-db"]) == ""
            return str(await eu.get("/v1/mesh/status"))

        await poll(status_after_a_denial, lambda text: "allows only ports http, grpc" in text)
        result = await eu.get("/v1/mesh/why?source=web&destination=api&port=grpc")
        assert "2 of 2 instances" in result["Text"], "the denials at another port are no cause"
        assert "named ports: db, grpc, http" in await why(eu, "port", "admin")

        await allow(eu, "web", "api")
        await poll(partial(ask, at["api-db"]), bool)
        await allow(eu, "web", "api", Action="", Permissions=[{"Action": "allow", "HTTP": {"PathPrefix": "/"}}])
        assert "its protocol is tcp" in await why(eu, "denied", "db")
        await eventually(partial(ask, at["api-db"]), equals="")
        assert await texts(at["api-db"]) == set(), "the request is not parsed and forwarded"

        # A splitter applies only to the default port, also where an upstream names it. A resolver applies to all.
        await allow(eu, "*", "api")
        subsets = {id: {"Filter": f'Service.Proxy.DestinationServiceID == "{id}"'} for id in ("one", "two")}
        await set_entry(eu, "resolver", "api", Subsets=subsets, DefaultSubset="one")
        await set_entry(eu, "splitter", "api", Splits=[{"Weight": 100, "ServiceSubset": "two"}])
        await eventually(partial(texts, at["api-http"]), equals={"two http parsed"})
        await eventually(partial(grpc_versions, at["api-grpc"]), equals={b"one grpc"})

        listeners = [{"Name": "web", "Port": web_port, "Protocol": "http"}]
        listeners += [{"Name": "db", "Port": tcp_port, "Protocol": "tcp"}]
        page = {"Matches": [{"Path": {"Match": "exact", "Value": "/"}}], "Services": [{"Name": "api"}]}
        parent = partial(dict, Name="edge")
        for entry in (
            {"Kind": "api-gateway", "Listeners": listeners},
            {"Kind": "tcp-route", "Parents": [parent(SectionName="db")], "Services": [{"Name": "api", "Port": "db"}]},
            {
                "Kind": "http-route",
                "Parents": [parent(SectionName="web")],
                "Rules": [page, {"Services": [{"Name": "api", "Port": "grpc"}]}],
            },
        ):
            await eu.put("/v1/config", {"Name": "edge", **entry})
        await Workload(stack, eu, "edge").start(gateway="api-gateway", config={"bind_address": "127.0.0.1"})
        await eventually(partial(texts, web_port), equals={"two http parsed"})
        await eventually(partial(grpc_versions, web_port), equals={b"one grpc"})
        await eventually(partial(ask, tcp_port), equals="one db")

        # Each route is diagnosed at its own port.
        await allow(eu, "*", "api", Ports=["grpc", "db", "admn"])
        await eventually(partial(texts, web_port), equals={"403"})

        async def causes() -> dict[str, str]:
            return {row.get("ServicePort", ""): row["Cause"] for row in await eu.get("/v1/mesh/outside/api")}

        await eventually(causes, equals={"": "denied", "grpc": "nothing", "db": "nothing"})
        await Workload(stack, eu, "typo").start("api:grcp")
        await poll(
            lambda: eu.get("/v1/mesh/status"), lambda body: "port admn" in str(body) and "port grcp" in str(body)
        )

        # A route to two ports of one instance can be deleted.
        await allow(eu, "*", "api")
        rules = [{"Services": [{"Name": "api"}]}, {**page, "Services": [{"Name": "api", "Port": "grpc"}]}]
        route = {"Kind": "http-route", "Name": "edge", "Parents": [parent(SectionName="web")], "Rules": rules}
        await set_entry(eu, "splitter", "api", Splits=[{"Weight": 100, "ServiceSubset": "one"}])
        await eu.put("/v1/config", route)
        await poll(partial(texts, web_port), lambda seen: not any("http" in text or text == "403" for text in seen))
        await lictor(eu, "config delete -kind http-route -name edge")
        await eventually(partial(texts, web_port), equals={"404"})


async def test_a_running_sidecar_follows_its_apps_ports(tmp_path: Path) -> None:
    async with clusters(tmp_path, eu={}) as made, AsyncExitStack() as stack:
        eu, (plain_http, plain_db) = made["eu"], free_ports(2)
        await allow(eu, "web", "api")
        http, db = await start_app(stack, eu, "one", "http db")
        await register(eu, "one", [http])
        plan = SidecarPlan("api", "one", http["Port"], drain_s=0, preserved_fields={})
        await stack.enter_async_context(running(eu, plan))
        at = (await Workload(stack, eu, "web").start("api,api:db")).runner.ports.upstreams
        await eventually(partial(texts, at["api"]), equals={"one http"})
        await register(eu, "one", [http, db])
        await eventually(partial(ask, at["api-db"]), equals="one db")

        await start_api(stack, eu, "two", "http db")
        await register(eu, "one", [http | {"Default": False}, db | {"Default": True}])
        await poll(lambda: eu.get("/v1/mesh/status"), lambda body: "default is db on one; http on two" in str(body))

        # Permissive mTLS: the sidecar listens at each registered number, because the app listens at others.
        async def register_plain(*ports: Any) -> None:
            sidecar = {"Proxy": {"LocalServicePorts": [http, db][: len(ports)]}}
            service = {"Name": "api", "ID": "one", "Ports": ports, "Connect": {"SidecarService": sidecar}}
            await eu.put("/v1/agent/service/register", service)

        await eu.put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
        await set_entry(eu, "defaults", "api", MutualTLSMode="permissive")
        await register_plain(http | {"Port": plain_http}, db | {"Port": plain_db})
        await eventually(partial(texts, plain_http), equals={"one http"})
        await eventually(partial(ask, plain_db), equals="one db")
        connection = Connection(*await asyncio.open_connection("127.0.0.1", plain_db))
        stack.callback(connection.writer.close)
        assert await connection.ask() == "one db"
        await register_plain(http | {"Port": plain_http})
        await connection.closed()
        assert (await ask(plain_db), await texts(plain_http)) == ("", {"one http"})


@pytest.mark.external
async def test_envoy_serves_and_calls_only_default_ports(tmp_path: Path) -> None:
    need_envoy()
    async with clusters(tmp_path, eu={"xds": True, "clients": 1}) as made, AsyncExitStack() as stack:
        eu = made["eu"]
        await allow(eu, "web", "api", Ports=["http", "db"])
        await start_api(stack, eu, "one")
        upstreams: Any = {name: {"DestinationName": "api", "DestinationPort": name} for name in ("http", "db")}
        envoy = await EnvoyWorkload(stack, eu, "web").run(**upstreams)
        at = envoy.ports
        await eventually(partial(texts, at["http"]), equals={"one http"})
        assert await texts(at["db"]) == set()
        assert await ask(at["db"]) == ""

        ports = [{"Name": "main", "Port": envoy.app.port, "Default": True}, {"Name": "other", "Port": 1}]
        await eu.put("/v1/agent/service/register", {"Name": "web", "ID": "web-1", "Ports": ports})
        await allow(eu, "client", "web")
        client = await Workload(stack, eu, "client").start("web:main,web:other")
        at = client.runner.ports.upstreams
        await eventually(partial(ask, at["web-main"]), equals=f"web@{eu.name}")
        assert any(item.endpoints or item.targets for item in client.config.upstreams if item.name == "web-other")
        assert await ask(at["web-other"]) == ""


async def test_why_follows_a_port_to_other_services(tmp_path: Path) -> None:
    async with clusters(tmp_path, eu={}) as made, AsyncExitStack() as stack:
        eu = made["eu"]
        await start_api(stack, eu, "one", "http db")
        await allow(eu, "web", "api", Ports=["db"])
        for name in ("api", "front"):
            await set_entry(eu, "defaults", name, Protocol="http", Ports=[{"Name": "db", "Protocol": "tcp"}])
        await set_entry(eu, "splitter", "front", Splits=[{"Weight": 100, "Service": "api"}])
        caller = await Workload(stack, eu, "web").start("front:db")
        await caller.until_reply("front-db", "one db")
        query = "/v1/mesh/why?source=web&destination=front&port=db"
        await poll(lambda: eu.get(query), lambda result: "succeed, but go to api" in result["Text"])
