"""An instance with a port, a sidecar and no check of its own is critical while its app does not listen."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from node.agent import app_checks
from node.agent.boot import BootRecord
from node.agent.checks import outage
from node.agent.checks.outage import Outage
from node.backend.acl.access_control import without_acls
from node.config.definitions.proxy import ProxyDefinition
from node.config.definitions.services_and_checks import ServiceDefinition
from node.host.network_identity import network_identity
from proxy.net import reachable
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.proxy.sidecar_headers import ENVOY, Capabilities
from tests.support.api.http_api import Node, serving
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import eventually

CHECK = "_app_listening:api"
LISTENS, REFUSES, UNKNOWN = ProbeResult(), ProbeResult("app-down"), ProbeResult("app-down", "no response")


class App:
    """A port that listens on demand."""

    def __init__(self) -> None:
        (self.port,) = free_ports(1)
        self._sockets = ExitStack()

    def start(self) -> None:
        self._sockets.enter_context(socket.create_server(("127.0.0.1", self.port)))

    def stop(self) -> None:
        self._sockets.close()


@pytest.fixture
def app() -> Iterator[App]:
    app = App()
    app.start()
    yield app
    app.stop()


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> list[bool | None]:
    """Shorten the pauses, and return the results of all probes."""
    monkeypatch.setattr(app_checks, "INTERVAL_S", 0.02)
    for name, value in (("INTERVAL_S", 0.02), ("PAUSE_MIN_S", 0.02), ("GRACE_S", 0.0)):
        monkeypatch.setattr(outage, name, value)
    results: list[bool | None] = []
    record = Outage.record

    def recording(self: Outage, is_listening: bool | None, *times: float) -> bool:
        results.append(is_listening)
        return record(self, is_listening, *times)

    monkeypatch.setattr(Outage, "record", recording)
    return results


pytestmark = pytest.mark.usefixtures("probes")


async def more(probes: list[bool | None]) -> None:
    """Wait for enough probes to change any status."""
    probes.clear()
    await eventually(lambda: len(probes) > 3)


async def register(node: Node, port: int, query: str = "", **fields: Any) -> None:
    await node.put("/v1/agent/service/register" + query, {"Name": "api", "Port": port, **fields})


@asynccontextmanager
async def registered(directory: Path, port: int, **fields: Any) -> AsyncIterator[Node]:
    async with serving(directory) as node:
        await register(node, port, **fields)
        yield node


def sidecar(node: Node, port: int, **options: Any) -> AbstractAsyncContextManager[Any]:
    """Connect a sidecar. By default, it is a built-in one in the agent's network namespace."""
    proxy = ProxyDefinition(destination_service_name="api", destination_service_id="api", local_service_port=port)
    definition = ServiceDefinition(name="api-sidecar-proxy", kind="connect-proxy", port=21000, proxy=proxy)
    capabilities = options.pop("capabilities", Capabilities())
    options = {"network": network_identity(), "is_local": True, **options}
    return node.agent.streams.open(definition, capabilities, "1", authorizer=without_acls, **options)


async def checks(node: Node) -> dict[str, str]:
    return {row["CheckID"]: row["Status"] for row in await node.get("/v1/health/checks/api")}


async def expect(node: Node, status: str | None, **others: str) -> None:
    """Wait for the instance's checks in the catalog."""
    expected = others if status is None else {CHECK: status, **others}
    await poll(lambda: checks(node), lambda found: found == expected)


def has_check(node: Node) -> bool:
    return CHECK in node.agent.local.checks


@pytest.mark.parametrize("options", [{}, {"capabilities": ENVOY, "network": None, "is_local_envoy": True}])
async def test_it_follows_the_app_also_after_the_sidecar_has_left(tmp_path: Path, app: App, options) -> None:
    async with registered(tmp_path, app.port) as node:
        async with sidecar(node, app.port, **options):
            await expect(node, "passing")
            app.stop()
            await expect(node, "critical")
            await poll(lambda: node.get("/v1/health/connect/api?passing"), lambda rows: not rows)
        await node.put("/v1/agent/service/deregister/api-sidecar-proxy?holder=1")
        app.start()
        await expect(node, "passing")
        app.stop()
        await expect(node, "critical")


async def test_it_exists_only_once_the_app_has_listened_beside_a_sidecar(tmp_path: Path, app: App, probes) -> None:
    app.stop()
    async with registered(tmp_path, app.port) as node:
        async with sidecar(node, app.port):
            await more(probes)
            assert not has_check(node)
        app.start()
        await eventually(lambda: not node.agent.app_checks._watches)
        assert not has_check(node)


@pytest.mark.parametrize("has_sidecar", [True, False])
async def test_it_follows_the_port(tmp_path: Path, app: App, has_sidecar: bool) -> None:
    moved = App()
    async with registered(tmp_path, app.port) as node:
        stream = sidecar(node, app.port)
        await stream.__aenter__()
        await expect(node, "passing")
        if not has_sidecar:
            await stream.__aexit__(None, None, None)
        await register(node, moved.port)
        await expect(node, "critical")
        moved.start()
        app.stop()
        await expect(node, "passing")
        moved.stop()
        await register(node, 0)
        await expect(node, None)
        if has_sidecar:
            await stream.__aexit__(None, None, None)


async def test_it_probes_the_port_that_the_sidecar_dials(tmp_path: Path, app: App) -> None:
    async with registered(tmp_path, App().port) as node, sidecar(node, app.port):
        await expect(node, "passing")


async def test_one_of_several_named_ports_is_enough(tmp_path: Path, app: App) -> None:
    closed = App().port
    ports = [{"Name": "main", "Port": closed, "Default": True}, {"Name": "admin", "Port": app.port}]
    async with registered(tmp_path, 0, Ports=ports) as node, sidecar(node, closed):
        await expect(node, "passing")
        app.stop()
        await expect(node, "critical")


@pytest.mark.parametrize("check_id", ["own", CHECK])
async def test_it_yields_to_a_users_check(tmp_path: Path, app: App, check_id: str) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await expect(node, "passing")
        check = {"CheckID": check_id, "Name": "App listening", "ServiceID": "api", "TTL": "1h"}
        await node.put("/v1/agent/check/register", check)
        await node.put(f"/v1/agent/check/warn/{check_id}")
        await expect(node, None, **{check_id: "warning"})
        await node.put(f"/v1/agent/check/deregister/{check_id}")
        await expect(node, "passing")


async def test_maintenance_is_no_check_of_the_user(tmp_path: Path, app: App) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await node.put("/v1/agent/service/maintenance/api?enable=true")
        await expect(node, "passing", **{"_service_maintenance:api": "critical"})


async def test_a_registration_can_opt_out(tmp_path: Path, app: App) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await expect(node, "passing")
        await register(node, app.port, Meta={"lictor-app-check": "false"})
        await expect(node, None)
    definition = ServiceDefinition(name="api", meta={"lictor-app-check": "off"})
    assert 'lictor-app-check must be "true" or "false"' in definition.problem()


@pytest.mark.parametrize("query", ["", "?replace-existing-checks=true"])
async def test_a_registration_that_is_written_back_changes_nothing(tmp_path: Path, app: App, query: str) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        read = await node.get("/v1/agent/service/api")
        await expect(node, "passing")
        app.stop()
        await expect(node, "critical")
        (before,) = await node.get("/v1/health/service/api")
        await register(node, read["Port"], query, ID=read["ID"], Meta=read["Meta"], Weights=read["Weights"])
        await node.put("/v1/catalog/register", {"Node": "n1", "SkipNodeUpdate": True, "Checks": before["Checks"]})
        assert await node.get("/v1/agent/service/api") == read
        assert await node.get("/v1/health/service/api") == [before]


@pytest.mark.parametrize(
    "options",
    [{"capabilities": ENVOY, "network": None}, {"network": None}],
    ids=["an Envoy in another network", "a proxy that names no network"],
)
async def test_it_ends_if_nobody_can_probe_where_the_sidecar_dials(tmp_path: Path, app: App, options) -> None:
    async with registered(tmp_path, app.port) as node:
        async with sidecar(node, app.port):
            await expect(node, "passing")
        async with sidecar(node, app.port, **options):
            await expect(node, None)
            assert not node.agent.app_checks._watches


@pytest.mark.parametrize("options", [{"network": "another"}, {"network": ""}, {"namespace": "-transparent"}])
async def test_only_the_sidecar_probes_another_network(
    tmp_path: Path, app: App, probes, monkeypatch: pytest.MonkeyPatch, options
) -> None:
    """Here, ``app`` is an unrelated program with the same port on the host."""
    result = REFUSES

    async def request(*_: object, **__: object) -> tuple[ProbeResult]:
        return (result,)

    async with registered(tmp_path, app.port) as node:
        monkeypatch.setattr(node.agent.streams.probes, "request", request)
        async with sidecar(node, app.port, **options):
            await more(probes)
            assert not has_check(node)
            app.stop()
            result = LISTENS
            await expect(node, "passing")
            result = UNKNOWN
            await more(probes)
            assert await checks(node) == {CHECK: "passing"}
            result = REFUSES
            await expect(node, "critical")
        app.start()
        await more(probes)
        assert await checks(node) == {CHECK: "critical"}, "it keeps its last result"
        await register(node, app.port, Address="192.0.2.1")
        await expect(node, None)


async def test_a_program_that_borrows_the_port_of_a_udp_server_does_no_harm(tmp_path: Path, app: App) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", app.port))
        async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
            await expect(node, "passing")
            app.stop()
            await expect(node, None)


async def test_a_program_that_borrows_the_loopback_port_does_no_harm(tmp_path: Path, app: App) -> None:
    with socket.create_server(("127.0.0.2", app.port)):
        async with registered(tmp_path, app.port, Address="127.0.0.2") as node, sidecar(node, app.port):
            await expect(node, "passing")
            app.stop()
            await expect(node, None)


@pytest.mark.parametrize("has_sidecar", [True, False])
async def test_a_failed_command_is_cleared_once_the_app_listens(
    tmp_path: Path, app: App, probes, has_sidecar: bool
) -> None:
    app.stop()
    failure = {"CheckID": "service:api:command", "Name": "Command running", "ServiceID": "api", "TTL": "1h"}
    async with registered(tmp_path, app.port) as node, AsyncExitStack() as stack:
        await stack.enter_async_context(sidecar(node, app.port))
        await node.put("/v1/agent/check/register", failure)
        if not has_sidecar:
            await stack.aclose()
        await more(probes)
        await expect(node, None, **{"service:api:command": "critical"})
        app.start()
        await expect(node, "passing")
        assert not node.agent.store.load()[1]


async def test_an_app_that_returns_as_a_udp_server_is_not_critical(
    tmp_path: Path, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app_checks, "LOOK_ELSEWHERE_S", 0.0)
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await expect(node, "passing")
        app.stop()
        await expect(node, "critical")
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind(("127.0.0.1", app.port))
            await expect(node, None)


async def test_an_overloaded_app_stays_passing(tmp_path: Path, probes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reachable, "PROBE_TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        port = server.getsockname()[1]
        async with registered(tmp_path, port) as node, sidecar(node, port):
            await expect(node, "passing")
            _, waiting = await asyncio.open_connection("127.0.0.1", port)
            await more(probes)
            assert probes[-1] is None, "its accept queue is full"
            assert await checks(node) == {CHECK: "passing"}
            waiting.close()


@pytest.mark.parametrize("status", ["passing", "critical"])
async def test_it_outlasts_the_agent_but_not_the_instance(tmp_path: Path, app: App, status: str) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await expect(node, "passing")
        if status == "critical":
            app.stop()
            await expect(node, status)
    async with serving(tmp_path) as node:
        assert node.agent.local.checks[CHECK].row.status == status
        app.stop()
        await expect(node, "critical")
        await node.put("/v1/agent/service/deregister/api")
    async with registered(tmp_path, app.port) as node:
        assert not has_check(node)
        assert not node.agent.store.load_app_checks()


async def test_a_result_from_before_a_reboot_does_not_count(
    tmp_path: Path, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
        await expect(node, "passing")
    app.stop()
    monkeypatch.setattr(outage, "GRACE_S", 3600.0)
    monkeypatch.setattr(BootRecord, "has_rebooted", True)
    async with serving(tmp_path) as node:
        assert node.agent.local.checks[CHECK].row.status == "critical"
        app.start()
        await expect(node, "passing")


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("has_restarted", [True, False])
async def test_it_ends_when_someone_deregisters_the_sidecar(
    tmp_path: Path, app: App, is_running, has_restarted
) -> None:
    if has_restarted:
        async with registered(tmp_path, app.port) as node, sidecar(node, app.port):
            await expect(node, "passing")
    async with registered(tmp_path, app.port) as node, AsyncExitStack() as stack:
        if is_running or not has_restarted:
            await stack.enter_async_context(sidecar(node, app.port))
        await expect(node, "passing")
        if not is_running:
            await stack.aclose()
        await node.put("/v1/agent/service/deregister/api-sidecar-proxy")
        await stack.aclose()
        async with node.http.put(f"{node.url}/v1/agent/service/deregister/api-sidecar-proxy?holder=1") as response:
            assert response.status == 404, "its exit comes too late to keep the check"
        await expect(node, None)


async def test_it_outlasts_the_exit_of_a_sidecar_and_then_the_agent(tmp_path: Path, app: App) -> None:
    async with registered(tmp_path, app.port) as node:
        async with sidecar(node, app.port):
            await expect(node, "passing")
        await node.put("/v1/agent/service/deregister/api-sidecar-proxy?holder=1")
    app.stop()
    async with serving(tmp_path) as node:
        await expect(node, "critical")


async def test_without_a_sidecar_the_app_may_listen_at_the_nodes_address(
    tmp_path: Path, app: App, probes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app_checks, "LOOK_ELSEWHERE_S", 0.0)
    with socket.create_server(("127.0.0.2", app.port)):
        async with registered(tmp_path, app.port) as node:
            monkeypatch.setattr(node.agent.app_checks, "_node_address", "127.0.0.2")
            async with sidecar(node, app.port):
                await expect(node, "passing")
                app.stop()
                await expect(node, "critical")
                await more(probes)
                output = node.agent.local.checks[CHECK].row.output
                assert (f"127.0.0.1:{app.port}" in output, "LocalServiceAddress" in output) == (True, True)
            await expect(node, None)


@pytest.mark.parametrize(
    ("bound", "status"), [("0.0.0.0", None), ("127.0.0.2", None), ("127.0.0.3", None), ("127.0.0.53", "critical")]
)
async def test_a_udp_socket_counts_only_at_an_address_of_the_app(
    tmp_path: Path, app: App, bound: str, status, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((bound, app.port))
        async with registered(tmp_path, app.port, Address="127.0.0.2") as node, sidecar(node, app.port):
            monkeypatch.setattr(node.agent.app_checks, "_node_address", "127.0.0.3")
            await expect(node, "passing")
            app.stop()
            await expect(node, status)
