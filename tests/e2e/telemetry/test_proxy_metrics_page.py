"""The Prometheus metrics page passes Prometheus' own linter, and no admin endpoint exposes secrets."""

import asyncio
import base64
import re
import subprocess
from pathlib import Path

import aiohttp
import msgspec
import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from proxy.telemetry.metric_names import HELP
from raftstate.model.rows.certificates import Revocation
from tests.support.http.filter import App, simple
from tests.support.http.outbound import ask
from tests.support.nodes.processes import need
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, naming
from tests.support.telemetry.metrics import value
from tests.support.timing.loops import with_mesh

pytestmark = pytest.mark.slow

PROXY = Path(__file__).parents[3] / "proxy"
PATHS = ("/ready", "/stats", "/metrics", "/config_dump", "/clusters", "/nothing")
PAIR = {"source": "web", "destination": "backend"}


def test_documented_metrics_match_exported_metrics() -> None:
    text = "".join(path.read_text() for path in PROXY.rglob("*.py") if path.name != "metric_names.py")
    names = {re.sub(r"_(bucket|sum|count)$", "", name) for name in re.findall(r'"(lictor_[a-z_]+)"', text)}
    assert names <= set(HELP), "each has a line in proxy/telemetry/metric_names.py"


async def page(member: Member, path: str = "/metrics") -> str:
    async with aiohttp.ClientSession() as http:
        async with http.get(f"http://127.0.0.1:{member.ports.admin_port}{path}") as answer:
            return await answer.text()


async def test_only_metrics_are_served_to_other_hosts() -> None:
    (port,) = free_ports(1)
    async with Mesh() as mesh, aiohttp.ClientSession() as http:
        await mesh.member("web", "web-1", options={"metrics_address": ("127.0.0.1", port)})

        async def status(path: str) -> int:
            headers = {"Host": "web.example:20200"}
            async with http.get(f"http://127.0.0.1:{port}{path}", headers=headers) as answer:
                return answer.status

        assert {path: await status(path) for path in PATHS} == {
            path: 200 if path == "/metrics" else 404 for path in PATHS
        }


async def judge(text: str) -> None:
    """Fail where ``promtool`` finds anything wrong with a page, or only unusual."""
    run = subprocess.run
    done = await asyncio.to_thread(
        run, ["promtool", "check", "metrics"], input=text.encode(), capture_output=True, check=False, timeout=30
    )
    assert (done.returncode, (done.stdout + done.stderr).decode()) == (0, "")


async def pair_of_http(mesh: Mesh) -> tuple[Member, Member]:
    app = await mesh.app(App(answer=simple(b"hello")).handle)
    server = await mesh.member("backend", "backend-1", port=app.port)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await server.allow("web")
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=msgspec.structs.replace(me, protocol="http"))
    await client.route("backend", server.endpoint, protocol="http")
    return client, server


@pytest.mark.external
@with_mesh
async def test_metrics_of_both_sidecars_are_valid_for_prometheus(mesh: Mesh) -> None:
    need("promtool")
    client, server = await pair_of_http(mesh)
    assert (await ask(client, b"GET /a HTTP/1.1\r\nHost: b\r\n\r\n"))[0][0] == 200
    dead = msgspec.structs.replace(server.endpoint, port=1, service_id="backend-0")
    await client.route("backend", server.endpoint, dead, protocol="http")
    for _ in range(20):
        assert (await ask(client, b"GET /a HTTP/1.1\r\nHost: b\r\n\r\n"))[0][0] == 200
    await server.revoke(Revocation("service", "web"))  # ends the session; the next handshake is refused
    await eventually(lambda: not client.sidecar.context.pool.describe())
    await ask(client, b"GET /a HTTP/1.1\r\nHost: b\r\n\r\n")
    await eventually(lambda: value(server, "lictor_handshake_failures_total", **PAIR, cause="revoked") >= 1)
    for member, direction in ((client, "outbound"), (server, "inbound")):
        text = await page(member)
        await judge(text)
        assert text.count("# HELP ") == text.count("# TYPE ")
        assert 'source=""' not in text
        listed = [line.split()[1].partition("?")[0] for line in (await page(member, "/")).splitlines()]
        assert {*listed, "/nothing"} == {*PATHS, "/drain"}
        about = {"direction": direction, **PAIR}
        assert value(member, "lictor_connections_total", **about) >= 1
        assert value(member, "lictor_http_requests_total", **about, method="GET", code="200", origin="app") == 21
        assert value(member, "lictor_http_request_seconds_count", **about) >= 21
        assert value(member, "lictor_http_request_seconds_bucket", **about, le="+Inf") >= 21
        assert value(member, "lictor_certificate_issued_seconds") > 0
    assert value(client, "lictor_app_received_bytes_total", direction="outbound", **PAIR) > 0
    assert value(client, "lictor_retries_total", **PAIR) >= 1
    assert value(client, "lictor_ejections_total", **PAIR) >= 1


@pytest.mark.external
@with_mesh
async def test_metrics_of_several_workers_are_valid_for_prometheus(mesh: Mesh) -> None:
    need("promtool")
    app = await mesh.app(naming("b1"))
    server = await mesh.member("backend", "backend-1", port=app.port, workers=2)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await server.allow("web")
    await client.route("backend", server.endpoint)
    assert await client.ask() == b"b1\n"
    text = await page(server)
    await judge(text)
    assert text.count("# HELP ") == text.count("# TYPE ")
    assert re.search(r"(?m)^lictor_workers 2$", text)


@with_mesh
async def test_no_admin_response_contains_private_key_material(mesh: Mesh) -> None:
    client, server = await pair_of_http(mesh)
    assert (await ask(client, b"GET /a HTTP/1.1\r\nHost: b\r\nAuthorization: Bearer tok-5ecret\r\n\r\n"))[0][0] == 200
    for member in (client, server):
        leaf = member.sidecar.config.leaf
        assert leaf is not None
        secrets = parts_of_key(leaf.private_key_pem)
        everything = "".join([await page(member, path) for path in PATHS])
        assert leaf.cert_pem.splitlines()[1] in everything, "what may be shown is found by the same search"
        for secret in [*secrets, "tok-5ecret", "PRIVATE KEY"]:
            assert secret.lower() not in everything.lower()


def parts_of_key(pem: str) -> list[str]:
    """UpstreamGenerations in which a key, or part of it, might be written down."""
    number = load_pem_private_key(pem.encode(), None).private_numbers().private_value  # type: ignore[union-attr]
    raw = number.to_bytes(32, "big")
    first, second = [line for line in pem.splitlines() if "-----" not in line][:2]
    # PKCS #8 of a P-256 key: 36 bytes that all such keys share, 32 bytes of secret, then the public key.
    pieces = [first[48:64], second[:26]]
    assert base64.b64decode(first)[36:48] == raw[:12]
    return [raw.hex(), base64.b64encode(raw).decode()[:40], str(number), *pieces]


@with_mesh
async def test_invalid_admin_requests_do_not_flood_the_log(mesh: Mesh, caplog: pytest.LogCaptureFixture) -> None:
    """Whoever is on the host may send it anything, as often as they like."""
    client, _, _ = await mesh.pair()
    for junk in (
        b"GET / HTTP/1D.1\r\n\r\n",
        b"GET /ready HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        b"\x16\x03\x01\r\n\r\n",
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", client.ports.admin_port)
        writer.write(junk)
        assert (await reader.readline()).split()[1] == b"400"
        writer.close()
    assert await page(client, "/ready") == "ready\n"
    assert [record.getMessage() for record in caplog.records if "handling request" in record.getMessage()] == []
