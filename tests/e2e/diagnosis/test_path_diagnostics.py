"""``status`` and ``why`` when the routing entries, the application or its process break a working path."""

import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cli.commands.demo.stage import app
from node.observability.diagnosis import evidence
from node.observability.diagnosis.findings import CAUSES
from node.observability.diagnosis.rules import streaks
from tests.support.nodes.processes import running
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow

REWRITE = {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"PrefixRewrite": "/v2/"}}


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    monkeypatch.setattr(streaks, "OUTAGE_S", 0.2)
    async with small_mesh(tmp_path) as started:
        yield started


async def succeed(mesh: SmallMesh, via: str) -> None:
    """Send successful requests, and keep sending them."""
    for _ in range(10):
        await poll(lambda: mesh.get(via=via), lambda status: status == 200)
    mesh.keep_sending(via=via)


async def why(mesh: SmallMesh, words: str, source: str = "web", destination: str = "shop") -> tuple[int, str]:
    """Wait until ``lictor why`` prints these words."""
    return await poll(lambda: mesh.lictor("why", source, destination), lambda result: words in result[1])


async def test_a_router_with_a_wrong_rewrite_is_named_even_if_no_call_has_succeeded(mesh: SmallMesh) -> None:
    await mesh.write({"Kind": "service-router", "Name": "shop", "Routes": [REWRITE]})
    await poll(lambda: mesh.get(via="web"), lambda status: status == 404)
    mesh.keep_sending(via="web")
    problem = await mesh.problem("from web to shop .*404.*service-router shop rewrites the path to /v2/")
    assert "-kind service-router -name shop" in problem["Remedy"]
    assert (await why(mesh, "service-router shop rewrites"))[0] == CAUSES["errors"]


@pytest.mark.parametrize("via", ["web", "edge"])
async def test_an_app_that_starts_to_reject_every_request_is_reported(mesh: SmallMesh, via: str) -> None:
    await succeed(mesh, via)
    mesh.app_status = 403
    await mesh.problem(f"{via}.*shop.*succeeded before.*403")
    assert (await why(mesh, "403", via))[0] == CAUSES["errors"]


async def test_requests_that_never_succeeded_raise_no_alarm(mesh: SmallMesh) -> None:
    await poll(lambda: mesh.get(via="web"), lambda status: status == 200)
    await mesh.write(route("/"))
    for via in ("web", "edge"):
        mesh.keep_sending("/missing", via=via)
    assert (await poll(mesh.status, lambda status: str(status["Notes"]).count("app-client-error") == 2))[
        "Troubles"
    ] == []


async def test_a_wrong_redirect_is_named_and_its_problem_ends_with_it(mesh: SmallMesh) -> None:
    mesh.patch.setattr("node.observability.traffic.pairs.RECOVERY_S", 0.5)
    await mesh.start("billing", mesh.app.port)
    await succeed(mesh, "web")
    await mesh.write({"Kind": "service-resolver", "Name": "shop", "Redirect": {"Service": "billing"}})
    problem = await mesh.problem("from web to billing are denied.*service-resolver shop redirects to billing")
    assert problem["Remedy"].index("-kind service-resolver") < problem["Remedy"].index("intentions create")
    assert (await why(mesh, "service-resolver shop redirects to billing"))[0] == CAUSES["denied"]
    await mesh.run("config", "delete", "-kind", "service-resolver", "-name", "shop")
    await mesh.healthy()


async def test_why_covers_the_routes_of_a_router_without_being_given_a_path(mesh: SmallMesh) -> None:
    await mesh.start("billing", mesh.app.port)
    rule = {"Match": {"HTTP": {"PathPrefix": "/cart"}}, "Destination": {"Service": "billing"}}
    await mesh.write({"Kind": "service-router", "Name": "shop", "Routes": [rule]})
    mesh.keep_sending(via="web")
    assert (await why(mesh, "service-router shop routes to billing"))[0] == CAUSES["denied"]


async def test_a_protocol_that_the_app_does_not_speak_is_named(mesh: SmallMesh) -> None:
    await mesh.write({"Kind": "service-defaults", "Name": "shop", "Protocol": "http2"})
    mesh.keep_sending()
    await poll(mesh.status, lambda status: "protocol that service-defaults shop declares" in str(status["Troubles"]))


async def test_an_app_that_has_exited_with_its_sidecar_is_blamed_first(mesh: SmallMesh) -> None:
    await mesh.stop("shop")
    assert (await why(mesh, "no running sidecar"))[0] == CAUSES["sidecar"]
    check: dict[str, Any] = {"TCP": f"127.0.0.1:{free_ports(1)[0]}", "Interval": "1s"}
    await mesh.register("shop", mesh.app.port, Check=check)
    assert (await why(mesh, "the application shop-1"))[0] == CAUSES["app"]


async def test_a_stopped_tcp_app_is_reported_without_any_call(mesh: SmallMesh) -> None:
    (port,) = free_ports(1)
    with running([sys.executable, app("echo_server")], env={"PORT": str(port)}) as process:
        await mesh.write({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"})
        await mesh.run("intentions", "create", "cron", "db")
        await mesh.start("db", port)
        await mesh.start("cron", upstreams="db")
        await why(mesh, "nothing is blocking", "cron", "db")
        process.send_signal(signal.SIGSTOP)
        assert (await why(mesh, f"process {process.pid} is stopped", "cron", "db"))[0] == CAUSES["app"]
        process.send_signal(signal.SIGCONT)
        await why(mesh, "nothing is blocking", "cron", "db")


async def test_a_caller_that_uses_https_for_an_http_upstream_is_told_so(mesh: SmallMesh) -> None:
    (port,) = mesh.proxies["web"][0].ports.upstreams.values()

    async def status_after_a_call() -> dict[str, Any]:
        with pytest.raises(aiohttp.ClientError):
            await mesh.node.http.get(f"https://127.0.0.1:{port}/cart")
        return await mesh.status()

    (problem,) = (await poll(status_after_a_call, lambda status: status["Troubles"]))["Troubles"]
    assert (problem["Code"], "http:// instead of https://" in problem["Remedy"]) == ("unexpected-tls", True)
    assert (await why(mesh, "TLS handshake"))[0] == CAUSES["errors"]


async def test_a_new_service_is_a_warning_while_it_starts_and_a_problem_once_it_has_been_up(mesh: SmallMesh) -> None:
    await mesh.start("db", mesh.app.port)
    await mesh.register("db", mesh.app.port, Check={"CheckID": "up", "TTL": "1h"})
    assert (await mesh.problem("instances of db are starting"))["Severity"] == "warning"
    assert (await mesh.lictor("status", "-check"))[0] == 0
    await mesh.node.put("/v1/agent/check/pass/up")
    await mesh.node.put("/v1/agent/check/fail/up")
    await mesh.problem("no instance of db is healthy")
    async with mesh.node.http.get(f"{mesh.node.url}/v1/mesh/status?format=prometheus") as response:
        gauges = await response.text()
    assert 'lictor_finding{code="check-failing",severity="problem",service="db"' in gauges
    assert "\nlictor_mesh_healthy 0" in gauges
