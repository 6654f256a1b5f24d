"""``why``, ``status``, ``tap``, ``top`` and ``logs`` at real gateways."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands.observe.tap import format_call
from cli.commands.observe.top import build_view
from node.agent.listener_probes import probe_listener
from node.observability.diagnosis import evidence
from node.observability.diagnosis.findings import CAUSES
from node.observability.diagnosis.rules import streaks
from proxy.listeners.port_history import STEADY_TICKS
from raftstate.model.proxy.sidecar import GatewayListener, SidecarUpstream
from tests.support.diagnosis.evidence import diagnose
from tests.support.gateways.ingress import certificate_for
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh
from tests.support.ports import free_ports
from tests.support.trust.provider import Signer

pytestmark = pytest.mark.slow


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    async with small_mesh(tmp_path) as running:
        yield running


async def tls_for(mesh: SmallMesh, host: str, **settings: Any) -> dict[str, Any]:
    """Write a certificate for a host, and return the ``TLS`` of a listener that serves it."""
    pair, reference = certificate_for(host), {"Kind": "inline-certificate", "Name": host}
    await mesh.write(reference | {"Certificate": pair.certificate, "PrivateKey": pair.private_key})
    return {"Certificates": [reference], **settings}


async def why(mesh: SmallMesh, url: str, words: str) -> int:
    """Wait until ``lictor why`` prints these words, and return its exit code."""
    return (await poll(lambda: mesh.lictor("why", url), lambda result: words in result[1]))[0]


async def test_why_performs_a_handshake_and_sends_the_app_nothing(mesh: SmallMesh) -> None:
    received, url = mesh.app_bytes, f"https://shop.example:{mesh.port}/cart"
    assert await why(mesh, f"http://shop.example:{mesh.port}/cart", "the gateway responds without TLS") == 0

    other = {"Name": "other", "TLS": await tls_for(mesh, "other.example")}
    await mesh.listen({"Hostname": "shop.example", "TLS": await tls_for(mesh, "shop.example")}, other)
    assert await why(mesh, url, "TLSv1.3, it serves a certificate for shop.example") == 0

    validation = {"CACert": certificate_for("clients.example").certificate}
    balanced = {"TrustedProxies": ["127.0.0.1"], "ProxyProtocol": {"Accept": True}}
    await mesh.listen({"TLS": await tls_for(mesh, "shop.example", ClientValidation=validation), **balanced})
    assert await why(mesh, url, "clients need a certificate") == 0
    assert mesh.proxies["edge"][0].sidecar.report().observations.failures == ()
    assert mesh.app_bytes == received


async def test_why_reports_the_certificate_that_is_served_if_it_is_not_the_configured_one(mesh: SmallMesh) -> None:
    url = f"https://shop.example:{mesh.port}/cart"
    other = {"Name": "other", "Port": free_ports(1)[0], "TLS": await tls_for(mesh, "other.example")}
    await mesh.listen({"TLS": await tls_for(mesh, "shop.example")}, other)
    assert await why(mesh, url, "it serves a certificate for shop.example") == 0
    proxy: Any = mesh.proxies["edge"][0].sidecar
    listeners = proxy.roles.ingress.listeners
    listeners["web"].certificates = listeners["other"].certificates
    assert await why(mesh, url, "which is not valid for shop.example") == CAUSES["certificate"]


async def test_why_sends_no_client_hello_to_a_passthrough_listener(mesh: SmallMesh) -> None:
    passthrough = {"Name": "raw", "Hostname": "shop.example", "Protocol": "tcp", "TLS": {"Mode": "passthrough"}}
    await mesh.listen({"TLS": await tls_for(mesh, "shop.example")}, passthrough)
    assert await why(mesh, f"https://shop.example:{mesh.port}/cart", "selects listener raw") == CAUSES["route"]


async def test_a_deleted_route_is_reported_only_if_its_requests_used_to_succeed(mesh: SmallMesh) -> None:
    await mesh.write(route("/", "rest"))
    await poll(lambda: mesh.get("/wp-login.php"), lambda _: mesh.app_bytes > 500)
    mesh.keep_sending("/wp-login.php")
    await mesh.write(route("/other", "rest"))
    status = await poll(mesh.status, lambda status: any("no-route" in note for note in status["Notes"]))
    assert (status["Healthy"], status["Troubles"]) == (True, [])

    mesh.keep_sending("/cart/17")
    await mesh.run("config", "delete", "-kind", "http-route", "-name", "store")
    assert "/cart/17" in (await mesh.problem("since http-route store was deleted"))["Text"]
    await mesh.write(route("/cart/new"))
    assert (await mesh.problem("since http-route store changed"))["Object"] == "http-route/store"
    await mesh.write(route())
    await mesh.healthy()


async def test_requests_that_fall_through_to_another_app_are_reported(mesh: SmallMesh) -> None:
    rest = route("/", "rest")
    rest["Rules"][0]["Filters"] = {"URLRewrite": {"Path": "/static/"}}
    await mesh.write(rest)
    mesh.keep_sending("/cart/17")
    await mesh.run("config", "delete", "-kind", "http-route", "-name", "store")
    assert "(404 app-client-error)" in (await mesh.problem("since http-route store was deleted"))["Text"]
    await mesh.write(route())
    await mesh.healthy()


async def test_a_listener_that_moves_under_traffic_is_reported_until_its_new_port_is_used(mesh: SmallMesh) -> None:
    proxy: Any = mesh.proxies["edge"][0].sidecar
    for _ in range(STEADY_TICKS):
        assert await mesh.get() == 200
        proxy.roles.ingress.tick(0.0, sweep=False)
    (new_port,) = free_ports(1)
    await mesh.listen({"Port": new_port})
    moved = f"listener web of the gateway edge moved from port {mesh.port} to {new_port}"
    await mesh.problem(moved)

    await mesh.get()  # on a connection to the old port that is still open
    await mesh.node.get("/v1/mesh/status?fresh")  # probes the new port, as does `why`
    await why(mesh, f"http://shop.example:{new_port}/cart", "the gateway responds without TLS")
    proxy.roles.ingress.tick(0.0, sweep=False)
    assert not proxy.report().observations.closed_ports[0].new_port_used
    mesh.port = new_port
    assert await mesh.get() == 200
    await mesh.healthy()


@pytest.mark.parametrize("where", ["listener", "intention"])
async def test_a_provider_is_reported_only_if_it_rejects_tokens_that_used_to_pass(
    mesh: SmallMesh, where: str
) -> None:
    signer, forger = Signer(), Signer()
    keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [signer.jwk()]}).encode()).decode()}}
    provider = {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": keys, "Audiences": ["shop"]}
    required = {"JWT": {"Providers": [{"Name": "login"}]}}
    await mesh.write(provider)
    if where == "listener":
        await mesh.listen({"Default": required})
    else:
        await mesh.node.put(
            "/v1/connect/intentions/exact?source=edge&destination=shop", {"Action": "allow"} | required
        )
    await poll(mesh.get, lambda status: status == 401)
    await poll(lambda: mesh.get(Authorization=f"Bearer {signer.token(aud='shop')}"), lambda status: status == 200)

    await mesh.write(provider | {"Audiences": ["shpo"]})
    mesh.keep_sending(Authorization=f"Bearer {forger.token(aud='shop')}")
    mesh.keep_sending(Authorization=f"Bearer {signer.token(aud='shop', exp=1)}")
    await poll(lambda: mesh.node.get("/v1/mesh/traffic"), has_sustained_failure)
    assert (await mesh.status())["Troubles"] == []

    mesh.keep_sending(Authorization=f"Bearer {signer.token(aud='shop', sub='new')}")
    assert "must be for 'shpo'" in (await mesh.problem("since jwt-provider login"))["Text"]


async def test_why_names_a_missing_provider_of_the_matching_rule(mesh: SmallMesh) -> None:
    protected = route("/admin", "admin")
    protected["Rules"][0]["Filters"] = {"JWT": {"Providers": [{"Name": "logn"}]}}
    await mesh.write(protected)
    assert await why(mesh, f"http://shop.example:{mesh.port}/admin", "jwt-provider 'logn'") == CAUSES["token"]
    assert await why(mesh, f"http://shop.example:{mesh.port}/cart", "nothing is blocking") == 0


async def test_an_app_that_rejects_every_request_is_reported_only_for_callers_in_the_mesh(mesh: SmallMesh) -> None:
    mesh.patch.setattr(streaks, "OUTAGE_S", 0.2)
    mesh.app_status = 400
    mesh.keep_sending()
    status = await poll(mesh.status, lambda status: any(" (400 " in note for note in status["Notes"]))
    assert status["Troubles"] == []
    mesh.keep_sending(via="web")
    await mesh.problem("from web to shop are rejected by the application")


async def test_a_tcp_app_that_stops_responding_is_reported(mesh: SmallMesh) -> None:
    resumed = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.read(4) == b"ping":
            writer.write(b"pong")
        else:
            await resumed.wait()
        writer.close()

    async def call(data: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.read(), 1.0)
        except TimeoutError, ConnectionError:
            return b""
        finally:
            writer.close()

    async def status_after_a_call() -> str:
        await call(b"hang")
        return str((await mesh.status())["Troubles"])

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        await mesh.write({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"})
        await mesh.run("intentions", "create", "cron", "db")
        await mesh.start("db", server.sockets[0].getsockname()[1])
        (port,) = (await mesh.start("cron", upstreams="db")).ports.upstreams.values()
        try:
            await poll(lambda: call(b"ping"))
            await poll(status_after_a_call, lambda text: "from cron to db get no response" in text)
            assert (await mesh.lictor("why", "cron", "db"))[0] == CAUSES["errors"]
        finally:
            resumed.set()


async def test_a_listener_that_resets_a_connection_is_not_blamed_on_a_firewall() -> None:
    async def reset(*_: object) -> None:
        raise ConnectionResetError

    spec = SidecarUpstream("db", "/edge/db", "127.0.0.1", 1, listener=GatewayListener())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "sock_connect", reset)
        assert (await probe_listener({"db": spec}, "db")).cause == ""


async def test_why_knows_that_a_wildcard_listener_does_not_match_an_external_service(mesh: SmallMesh) -> None:
    await mesh.register("billing", mesh.app.port)
    listener = {"Port": free_ports(1)[0], "Protocol": "http", "Services": [{"Name": "*"}]}
    await mesh.write(
        {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "billing"}]},
        {"Kind": "ingress-gateway", "Name": "all", "Listeners": [listener]},
    )
    await mesh.run("intentions", "create", "all", "*")
    await mesh.start("egress", kind="terminating-gateway")
    await mesh.start("all", kind="ingress-gateway")
    await poll(lambda: mesh.lictor("why", "all", "shop"), lambda result: result[0] == 0)
    code, output = await mesh.lictor("why", "all", "billing")
    assert (code, "has no route to billing" in output) == (CAUSES["route"], True)


def has_sustained_failure(traffic: dict[str, Any]) -> bool:
    return bool(diagnose(traffic).evidence.streaks)


async def tapped(mesh: SmallMesh, name: str, query: str = "") -> str:
    """Return the first line of ``lictor tap``, without its time and duration."""
    async with mesh.node.http.get(f"{mesh.node.url}/v1/mesh/tap/{name}{query}") as response:
        line = await poll(response.content.readline, bytes.strip)
    return " ".join(map(str, format_call(json.loads(line))[1:-1]))


async def test_tap_shows_the_requests_of_an_ingress_gateway(mesh: SmallMesh) -> None:
    mesh.keep_sending("/cart?secret", Host="shop.example")
    mesh.keep_sending("/nowhere", Host="shop.example")
    assert await asyncio.gather(
        tapped(mesh, "edge", "?status=200"), tapped(mesh, "edge", "?status=4xx"), tapped(mesh, "shop")
    ) == [
        "127.0.0.1 -> shop (shop-1) GET shop.example/cart 200",
        "127.0.0.1 -> edge GET shop.example/nowhere 404 no-route",
        "edge (edge-1) -> shop-1 GET /cart 200",
    ]


async def test_tap_and_top_cover_a_terminating_gateway(mesh: SmallMesh) -> None:
    await mesh.register("billing", mesh.app.port)
    await mesh.write({"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "billing"}]})
    await mesh.run("intentions", "create", "cron", "billing")
    await mesh.start("egress", kind="terminating-gateway")
    await mesh.start("cron", upstreams="billing")
    await poll(lambda: mesh.get(via="cron"), lambda status: status == 200)
    mesh.keep_sending(via="cron")
    assert await tapped(mesh, "egress") == "cron (cron-1) -> billing (via egress-1) GET /cart 200"

    async def rows() -> dict[str, Any]:
        return {row["Service"]: row for row in build_view(await mesh.node.get("/v1/mesh/traffic"), "").services}

    found = await poll(rows, lambda found: found["egress"]["CallsPerSecond"])
    assert (found["egress"]["CallsPerSecond"], found["egress"]["Callers"]) == (found["billing"]["CallsPerSecond"], 1)


async def test_logs_shows_what_a_proxy_and_its_workers_logged_even_after_it_has_exited(mesh: SmallMesh) -> None:
    code, output = await mesh.lictor("logs", "edge")
    assert (code, "has no log of a sidecar or gateway 'edge'" in output) == (1, True)
    await mesh.stop("edge")
    gateway = await mesh.spawn("gateway", "edge", "-id", "edge-1", "-workers", "2")
    await poll(lambda: mesh.lictor("logs", "edge"), lambda result: "[INFO] edge-1: listener web" in result[1])

    async with mesh.node.http.get(f"{mesh.node.url}/v1/agent/monitor?proxy=edge-1&loglevel=warn") as followed:
        await mesh.stop("shop")
        mesh.keep_sending()
        await poll(followed.content.readline, lambda line: b"[WARN] edge-1: worker " in line)
    gateway.terminate()
    await gateway.wait()
    assert "[WARN] edge-1: worker " in (output := await mesh.run("logs", "-log-level", "warn", "-lines", "1", "edge"))
    assert len(output.splitlines()) == 1
