"""A new sidecar is unhealthy in the catalog until its application has listened once."""

import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from node.agent.checks import manager, runner
from node.agent.checks.runner import CheckResult
from node.backend.acl.access_control import without_acls
from node.config.definitions.proxy import ProxyDefinition
from node.config.definitions.services_and_checks import ServiceDefinition
from raftstate.model.proxy.sidecar_headers import ENVOY
from tests.support.api.http_api import Node, serving
from tests.support.nodes.small_mesh import poll
from tests.support.promises import eventually


@pytest.fixture
def app() -> Iterator[socket.socket]:
    """An application's socket, which does not listen yet."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock


@asynccontextmanager
async def new_cluster(directory: Path) -> AsyncIterator[Node]:
    async with serving(directory) as node:
        await node.put("/v1/agent/service/register", {"Name": "api"})
        yield node


def stream(node: Node, port: int, pid: str = "of Envoy", **options: Any) -> AbstractAsyncContextManager[Any]:
    proxy = ProxyDefinition(destination_service_name="api", destination_service_id="api", local_service_port=port)
    definition = ServiceDefinition(name="api-sidecar-proxy", kind="connect-proxy", port=21000, proxy=proxy)
    return node.agent.streams.open(
        definition, ENVOY, pid, authorizer=without_acls, **{"is_starting": True, "is_local_envoy": True, **options}
    )


async def is_healthy(node: Node) -> bool:
    return bool(await node.get("/v1/health/connect/api?passing"))


def waits(node: Node) -> bool:
    return node.agent.local.checks["service:api-sidecar-proxy:alias"].row.status == "critical"


async def test_it_waits_from_its_registration_until_the_app_listens(tmp_path: Path, app: socket.socket) -> None:
    port = app.getsockname()[1]
    async with new_cluster(tmp_path) as node, stream(node, port):
        (check,) = await node.get("/v1/health/state/critical")
        assert (check["Type"], check["Output"]) == (
            "alias",
            f"waiting for the application to listen on port {port} of 127.0.0.1 (LocalServiceAddress)",
        )
        await node.put("/v1/agent/service/register", {"Name": "api", "Tags": ["changed"]})
        assert waits(node)
        app.listen()
        await poll(lambda: is_healthy(node))


async def test_an_app_that_listens_already_is_healthy_at_once(tmp_path: Path, app: socket.socket) -> None:
    app.listen()
    async with new_cluster(tmp_path) as node, stream(node, app.getsockname()[1]):
        assert await is_healthy(node)


async def test_a_client_and_an_app_that_nobody_can_probe_do_not_wait(tmp_path: Path, app: socket.socket) -> None:
    async with new_cluster(tmp_path) as node:
        async with stream(node, 0):
            assert not waits(node)
        async with stream(node, app.getsockname()[1]):
            assert waits(node)
        async with stream(node, app.getsockname()[1], is_local_envoy=False):
            assert not waits(node)


@pytest.mark.parametrize("has_listened", [False, True])
async def test_a_reload_and_an_agent_restart_change_nothing(
    tmp_path: Path, app: socket.socket, has_listened: bool
) -> None:
    port = app.getsockname()[1]
    async with new_cluster(tmp_path) as node, stream(node, port):
        if has_listened:
            app.listen()
            await eventually(lambda: not waits(node))
            app.close()
        async with stream(node, port, replaces="of Envoy"):
            assert waits(node) != has_listened
    async with serving(tmp_path) as node:
        assert waits(node) != has_listened
        async with stream(node, port, is_starting=False):
            assert waits(node) != has_listened
        async with stream(node, port):
            assert waits(node), "a new process waits again"


def replace_probe(monkeypatch: pytest.MonkeyPatch, result: Callable[[], CheckResult]) -> None:
    """Choose the results of the check ``up``. The sidecar's own checks must not use any of them up."""

    async def probe() -> CheckResult:
        return result()

    monkeypatch.setattr(manager, "probe_for", lambda check, **_: probe if check.check_id == "up" else None)


async def test_a_critical_check_runs_when_the_sidecar_connects_and_when_the_app_listens(
    tmp_path: Path, app: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "RETRY_MIN_S", 3600.0)  # so that only these two events start a run
    port = app.getsockname()[1]
    results = iter([CheckResult("critical", "first"), CheckResult("critical", "second"), CheckResult("passing", "")])
    replace_probe(monkeypatch, lambda: next(results))
    async with new_cluster(tmp_path) as node:
        check = {"CheckID": "up", "ServiceID": "api", "Name": "up", "TCP": f"127.0.0.1:{port}", "Interval": "1h"}
        await node.put("/v1/agent/check/register", check)
        await eventually(lambda: node.agent.local.checks["up"].row.output, equals="first")
        async with stream(node, port):
            await eventually(lambda: node.agent.local.checks["up"].row.output, equals="second")
            app.listen()
            await eventually(lambda: is_healthy(node))


async def test_a_check_that_fails_only_after_a_quick_restart_also_runs_when_the_app_listens(
    tmp_path: Path, app: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = app.getsockname()[1]
    result = CheckResult("passing", "old")
    replace_probe(monkeypatch, lambda: result)
    monkeypatch.setattr(runner, "FIRST_RUN_MAX_S", 0.0)
    async with new_cluster(tmp_path) as node:
        check = {"CheckID": "up", "ServiceID": "api", "Name": "up", "TCP": f"127.0.0.1:{port}", "Interval": "1h"}
        await node.put("/v1/agent/check/register", check)
        await eventually(lambda: node.agent.local.checks["up"].row.output, equals="old")
        async with stream(node, port):
            result = CheckResult("critical", "down")
            await node.put("/v1/agent/check/register", check)  # in place of the end of its interval
            await eventually(lambda: node.agent.local.checks["up"].row.output, equals="down")
            result = CheckResult("passing", "new")
            app.listen()
            await eventually(lambda: node.agent.local.checks["up"].row.output, equals="new")
