"""``status`` reports calls that used to succeed, however they fail, but not what has always looked like that."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from node.observability.diagnosis import evidence
from proxy.listeners import stalled_calls
from proxy.net.tcp import LINGER_RESET
from proxy.telemetry.upstream import POOLED_S
from tests.support.nodes.small_mesh import SmallMesh, poll, small_mesh
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import App

pytestmark = pytest.mark.slow

HTTP_REQUEST = b"GET /orders HTTP/1.1\r\nHost: orders\r\n\r\n"
IMPATIENT_S = 0.3


@pytest.fixture
async def mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SmallMesh]:
    monkeypatch.setattr(evidence, "SUSTAINED_S", 0.2)
    async with small_mesh(tmp_path) as started:
        yield started


class Orders:
    """An application with a switchable fault, and its client. A complete response ends with ``done``."""

    def __init__(self, dialect: str) -> None:
        self.dialect = dialect
        self.fault = ""
        self.app = App(self._serve)
        self.upstream_port = 0

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.dialect == "greeting" and self.fault != "mute":
            writer.write(b"hello\n")
        if not await reader.read(4096) or self.fault == "close":
            return
        if self.fault == "hang":
            await reader.read()
            return
        if self.fault == "late":
            await reader.read()
        if self.dialect.endswith("http") and self.fault != "reset":
            writer.write(
                b"HTTP/1.1 %s X\r\nConnection: close\r\nContent-Length: 4\r\n\r\n"
                % (b"404" if self.fault == "404" else b"200")
            )
        if self.fault == "reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
            writer.transport.abort()
            return
        if self.fault == "short":
            return
        if self.fault == "half":
            await reader.read()
        writer.write(b"done")

    async def call(self, timeout_s: float = PATIENCE_S) -> bool:
        """Return whether a call gets its whole response."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.upstream_port)
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                async with asyncio.timeout(timeout_s):
                    if self.dialect == "greeting":
                        await reader.readline()
                    writer.write(HTTP_REQUEST if self.dialect.endswith("http") else b"ping\n")
                    return bool(await reader.readuntil(b"done"))
            return False
        finally:
            writer.close()

    async def succeed(self) -> None:
        """Make enough successful calls for failures to be unusual."""
        for _ in range(30):
            await poll(self.call)


@asynccontextmanager
async def orders_in(mesh: SmallMesh, dialect: str) -> AsyncIterator[Orders]:
    orders = Orders(dialect)
    await orders.app.start()
    try:
        await mesh.write(
            {"Kind": "service-defaults", "Name": "orders", "Protocol": "http" if dialect == "http" else "tcp"}
        )
        await mesh.run("intentions", "create", "till", "orders")
        await mesh.start("orders", orders.app.port)
        caller = await mesh.start("till", upstreams="orders")
        orders.upstream_port = caller.ports.upstreams["orders"]
        yield orders
    finally:
        await orders.app.stop()


@pytest.mark.parametrize(
    ("dialect", "fault", "code"),
    [
        ("plain", "late", "no-response"),
        ("plain", "close", "calls-aborted"),
        ("plain", "reset", "calls-aborted"),
        ("greeting", "mute", "no-response"),
        ("greeting", "late", "calls-may-be-failing"),
        ("greeting", "reset", "calls-aborted"),
        ("undeclared-http", "404", "calls-may-be-failing"),
        ("undeclared-http", "half", "calls-may-be-failing"),
        ("undeclared-http", "short", "calls-aborted"),
        ("http", "late", "no-response"),
        ("http", "half", "calls-may-be-failing"),
    ],
)
async def test_calls_that_used_to_succeed_are_reported(mesh: SmallMesh, dialect: str, fault: str, code: str) -> None:
    async with orders_in(mesh, dialect) as orders:
        await orders.succeed()
        orders.fault = fault

        async def findings() -> list[tuple[str, Any]]:
            await orders.call(IMPATIENT_S if fault in ("late", "mute", "half") else PATIENCE_S)
            return [(item["Code"], item["FailingCalls"]) for item in (await mesh.status())["Troubles"]]

        calls = {"Source": "till", "Service": "orders", "Port": str(orders.app.port), "Hop": "application"}
        await poll(findings, lambda found: found == [(code, [calls])])


@pytest.mark.parametrize("dialect", ["plain", "http"])
async def test_a_call_that_hangs_without_a_timeout_is_reported(mesh: SmallMesh, dialect: str) -> None:
    mesh.patch.setattr(stalled_calls, "STALLED_S_MIN", 0.2)
    async with orders_in(mesh, dialect) as orders:
        await orders.succeed()
        orders.fault = "late"
        call = asyncio.ensure_future(orders.call(3 * PATIENCE_S))
        try:
            await mesh.problem("calls from till to orders keep waiting for a response")
            assert f"till to orders, port {orders.app.port}, " in (await mesh.lictor("status"))[1]
        finally:
            call.cancel()
            await asyncio.gather(call, return_exceptions=True)


@pytest.mark.parametrize(("dialect", "habit"), [("plain", "close"), ("greeting", "reset")])
async def test_what_an_application_has_always_done_is_no_failure(mesh: SmallMesh, dialect: str, habit: str) -> None:
    async with orders_in(mesh, dialect) as orders:
        orders.fault = habit
        await poll(orders.call, lambda _: orders.app.connections >= 10)
        failures = mesh.proxies["till"][0].sidecar.report().observations.failures
        assert not {item.reason for item in failures} & {"closed-early", "interrupted"}


@pytest.mark.parametrize("patience_s", [IMPATIENT_S, 3 * PATIENCE_S])
async def test_a_database_behind_an_http_default_is_a_warning(mesh: SmallMesh, patience_s: float) -> None:
    async with orders_in(mesh, "greeting") as orders:
        await poll(orders.call)
        await mesh.write(
            {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
            {"Kind": "service-defaults", "Name": "orders"},
        )
        await poll(lambda: orders.call(1.0), lambda has_response: not has_response)

        async def keep_calling() -> None:
            while True:
                await orders.call(patience_s)

        calls = asyncio.ensure_future(keep_calling())
        try:
            finding = await mesh.problem("till connects to orders but has sent no request.*proxy-defaults global")
            assert finding["Code"] == "no-request-sent"
            assert (await mesh.status())["Healthy"], "it is only a warning"
            _, output = await mesh.lictor("why", "till", "orders")
            assert "proxy-defaults global" in " ".join(output.split())
            assert "nothing is blocking" not in output
        finally:
            calls.cancel()
            await asyncio.gather(calls, return_exceptions=True)
        await mesh.write({"Kind": "service-defaults", "Name": "orders", "Protocol": "tcp"})
        await mesh.healthy()


async def test_a_pool_that_connects_in_advance_is_harmless_after_its_first_request(mesh: SmallMesh) -> None:
    async with orders_in(mesh, "http") as orders:
        _, idle = await asyncio.open_connection("127.0.0.1", orders.upstream_port)
        await mesh.problem("till connects to orders but has sent no request")
        await poll(orders.call)
        await mesh.healthy()
        idle.close()


async def test_an_upstream_that_moves_under_traffic_is_reported_until_its_new_port_is_used(mesh: SmallMesh) -> None:
    mesh.patch.setattr("proxy.listeners.port_history._Activity.is_steady", lambda *_: True)
    (port,) = free_ports(1)
    sidecar = await mesh.node.get("/v1/agent/service/web-1-sidecar-proxy")
    proxy = {"Upstreams": [{"DestinationName": "shop", "LocalBindPort": port}]}
    await mesh.register("web", Connect={"SidecarService": {"Port": sidecar["Port"], "Proxy": proxy}})
    assert (await mesh.problem(f"upstream shop of web-1 .* to {port} "))["Code"] == "upstream-moved"
    async with mesh.node.http.get(f"http://127.0.0.1:{port}/cart") as response:
        assert response.status == 200
    await mesh.healthy()


@pytest.mark.parametrize("command", ["true", "false"])
async def test_a_job_is_a_problem_only_if_it_has_failed(mesh: SmallMesh, command: str) -> None:
    (port,) = free_ports(1)
    await mesh.register("job", Connect={"SidecarService": {"Port": port}})
    job = await mesh.spawn("connect", "-sidecar-for", "job-1", "--", command)
    await job.wait()
    await poll(lambda: mesh.node.get("/v1/health/state/critical"), lambda rows: "has disconnected" in str(rows))
    if command == "true":
        await mesh.healthy()
    else:
        await mesh.problem("job.*the command has exited with status 1")


async def test_a_job_that_succeeds_after_a_reload_is_no_problem(
    mesh: SmallMesh, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (port,) = free_ports(1)
    await mesh.register("job", Connect={"SidecarService": {"Port": port}})
    end = tmp_path / "end"
    script = f"kill -USR2 $PPID; until [ -e {end} ]; do sleep 0.1; done"
    job = await mesh.spawn("connect", "-sidecar-for", "job-1", "--", "sh", "-c", script)
    await poll(lambda: asyncio.to_thread(capfd.readouterr), lambda output: "is the sidecar now" in output.err)
    end.touch()
    assert await job.wait() == 0
    await poll(lambda: mesh.node.get("/v1/health/state/critical"), lambda rows: "has disconnected" in str(rows))
    await mesh.healthy()


async def test_a_check_that_was_only_declared_passing_counts_as_starting(mesh: SmallMesh) -> None:
    (port,) = free_ports(1)
    await mesh.start("search", port)
    await mesh.register("search", port, Check={"TCP": f"127.0.0.1:{port}", "Interval": "1s", "Status": "passing"})
    assert (await mesh.problem("instances of search are starting"))["Severity"] == "warning"


async def test_one_hung_endpoint_is_reported_while_most_requests_succeed(mesh: SmallMesh) -> None:
    async with orders_in(mesh, "http") as orders:
        await orders.succeed()

        async def problems() -> str:
            orders.fault = ""
            for _ in range(10):
                await mesh.get("/orders/7", via="till")
            orders.fault = "hang"  # a busy proxy can mistake a late response for a success
            await orders.call(IMPATIENT_S)
            return str((await mesh.status())["Troubles"])

        await poll(problems, lambda text: "GET orders/orders: the request ended" in text)


async def test_calls_that_the_intention_of_an_instance_denies_are_reported(mesh: SmallMesh) -> None:
    await mesh.run("intentions", "create", "-deny", "web:web-1", "shop")
    mesh.keep_sending(via="web")
    problem = await poll(lambda: mesh.problem("calls from web to shop are denied"), lambda item: item["FailingCalls"])
    assert "the instance's intention" in problem["Remedy"]


async def test_one_pooled_connection_shows_that_calls_used_to_succeed(mesh: SmallMesh) -> None:
    async with orders_in(mesh, "greeting") as orders:
        await poll(orders.call)
        reader, writer = await asyncio.open_connection("127.0.0.1", orders.upstream_port)
        await reader.readline()
        await asyncio.sleep(POOLED_S + 0.1)  # the connection's age
        writer.write(b"ping\n")
        assert await reader.read() == b"done"
        writer.close()
        orders.fault = "reset"

        async def codes() -> list[str]:
            await orders.call()
            return [item["Code"] for item in (await mesh.status())["Troubles"]]

        await poll(codes, lambda found: "calls-aborted" in found)


@pytest.mark.parametrize(
    ("dialect", "fault", "advice"),
    [("http", "hang", "may be hung"), ("undeclared-http", "reset", "closes or resets")],
)
async def test_a_hang_is_told_from_an_abort(mesh: SmallMesh, dialect: str, fault: str, advice: str) -> None:
    async with orders_in(mesh, dialect) as orders:
        await orders.succeed()
        orders.fault = fault

        async def remedies() -> list[str]:
            await orders.call(IMPATIENT_S if fault == "hang" else PATIENCE_S)
            return [
                item["Remedy"] for item in (await mesh.status())["Troubles"] if item["Code"] == "app-not-responding"
            ]

        await poll(remedies, lambda found: advice in str(found))


@pytest.mark.parametrize("flag", ["-service=till", "-service-id=till-1"])
async def test_a_restored_identity_is_no_longer_called_revoked(mesh: SmallMesh, flag: str) -> None:
    async with orders_in(mesh, "http") as orders:
        await orders.succeed()
        await mesh.run("identity", "revoke", flag)

        async def findings() -> list[str]:
            await orders.call(IMPATIENT_S)
            return [item["Code"] for item in (await mesh.status())["Troubles"]]

        await poll(findings, lambda found: "caller-revoked" in found)
        await mesh.run("identity", "restore", flag)
        assert "is revoked" not in str((await mesh.status())["Troubles"])
