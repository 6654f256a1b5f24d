"""Which changes take effect on a full or read-only disk, and that they are saved later."""

import asyncio
import errno
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from node.agent.store import AgentStore
from node.host import files
from node.processes.startup.configured import ConfiguredAgent, read_registered
from raftstate.model.values.input_warnings import WARNING_HEADER, WarningsTo
from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_stream import SERVER_SIDECAR, open_stream, register
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

REGISTER = "/v1/agent/service/register"
WEB = {"Name": "web", "Port": 1, "Check": {"TTL": "1h"}}


@contextmanager
def read_only() -> Iterator[None]:
    fail = Mock(side_effect=OSError(errno.EROFS, "Read-only file system"))
    with patch("node.host.files._replace", fail), patch.object(Path, "unlink", fail):
        yield


async def listed(node: Node) -> dict[str, str]:
    """Return the catalog's services with their ports, and its checks with their statuses."""
    await eventually(lambda: not node.agent.sync.pending)
    services = (await node.get("/v1/catalog/node/n1"))["Services"]
    checks = {row["CheckID"]: row["Status"] for row in await node.get("/v1/health/node/n1")}
    checks.pop("serfHealth")
    return {id: str(row["Port"]) for id, row in services.items()} | checks


def on_disk(directory: Path) -> set[str]:
    services, separate = AgentStore(directory / "agent").load()
    checks = [*(check for item in services for check in item.checks), *(item.check for item in separate)]
    return {item.service.service_id() for item in services} | {check.check_id for check in checks}


async def warning_of(node: Node, path: str) -> str:
    async with node.http.put(node.url + path) as response:
        assert response.status == 200
        return response.headers[WARNING_HEADER]


@pytest.mark.parametrize(
    ("path", "check_id"),
    [("maintenance", "_node_maintenance"), ("service/maintenance/web", "_service_maintenance:web")],
)
async def test_maintenance_begins_and_ends_with_a_warning(tmp_path: Path, monkeypatch, path, check_id) -> None:
    monkeypatch.setattr("node.agent.store.RETRY_S", 0.01)
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        for enable in (True, False):
            with read_only():
                assert "a restart would undo it" in await warning_of(
                    node, f"/v1/agent/{path}?enable={enable}".lower()
                )
                assert (check_id in await listed(node)) == enable
            await eventually(lambda: check_id in on_disk(tmp_path), equals=enable)


async def test_a_change_that_is_undone_before_it_is_saved_is_never_saved(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        with read_only():
            await node.put("/v1/agent/maintenance?enable=true")
            await node.put("/v1/agent/maintenance?enable=false")
            assert not node.agent.store.has_unsaved_changes
    assert not on_disk(tmp_path)


@pytest.mark.parametrize(
    ("path", "left"),
    [
        ("service/deregister/web", set()),
        ("check/deregister/service:web", {"web", "separate"}),
        ("check/deregister/separate", {"web", "service:web"}),
    ],
)
async def test_a_deregistration_takes_effect_but_reports_the_error(tmp_path: Path, path, left) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        await node.put("/v1/agent/check/register", {"Name": "separate", "ServiceID": "web", "TTL": "1h"})
        with read_only():
            assert "is in effect, but a restart would undo it" in await node.put(f"/v1/agent/{path}", status=500)
            assert set(await listed(node)) == left
    assert on_disk(tmp_path) == left, "the last attempt is at the agent's stop"


async def test_other_requests_fail_and_change_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        await node.put("/v1/agent/check/register", {"Name": "separate", "TTL": "1h", "Status": "warning"})
        await node.put("/v1/agent/check/pass/service:web")
        with read_only():
            for path, body in (
                ("/v1/agent/check/register", {"Name": "disk", "TTL": "1m"}),
                (REGISTER + "?replace-existing-checks", {"Name": "web", "Port": 2}),
                (REGISTER, {"Name": "db", "Check": {"CheckID": "separate", "TTL": "1h"}}),
                (REGISTER, WEB | {"Connect": {"SidecarService": {}}}),
            ):
                assert "Read-only file system; check the disk" in await node.put(path, body, status=500)
                assert await listed(node) == {"web": "1", "service:web": "passing", "separate": "warning"}
            await node.put(REGISTER, WEB)  # it needs no write
    assert on_disk(tmp_path) == {"web", "service:web", "separate"}


async def test_a_heartbeat_is_saved_later(tmp_path: Path, caplog) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        with read_only():
            await node.put("/v1/agent/check/pass/service:web")
            await eventually(lambda: "cannot save the state of TTL checks" in caplog.text)
    async with serving(tmp_path) as node:
        assert node.agent.local.checks["service:web"].row.status == "passing"


async def test_a_registration_does_not_wait_for_the_save_of_a_heartbeat(tmp_path: Path, monkeypatch) -> None:
    is_saving, may_finish = threading.Event(), threading.Event()
    replace = files._replace

    def slow_replace(path, *arguments):
        if path.name == "ttl-checks.json":
            is_saving.set()
            may_finish.wait()
        replace(path, *arguments)

    monkeypatch.setattr(files, "_replace", slow_replace)
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        await node.put("/v1/agent/check/pass/service:web")
        try:
            await eventually(is_saving.is_set)
            await asyncio.wait_for(node.put(REGISTER, {"Name": "db"}), 10)
            assert "db" in on_disk(tmp_path)
        finally:
            may_finish.set()


async def test_a_sidecar_starts(tmp_path: Path) -> None:
    sidecar = "echo-server-1-sidecar-proxy"
    async with serving(tmp_path) as node:
        await register(node)
        with read_only():
            stream = await open_stream(node, sidecar, SERVER_SIDECAR)
            await stream.until(lambda known: known.get("Leaf"))
            assert (await listed(node))[f"service:{sidecar}"] == "passing"
    assert sidecar in on_disk(tmp_path)


async def test_files_take_effect_and_a_reload_undoes_nothing(tmp_path: Path) -> None:
    edited = agent_of({"service": {"name": "new", "port": 2}, "check": {"name": "disk", "ttl": "1h"}}, dev=True)
    warnings = []
    async with serving(tmp_path) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(agent_of({"service": {"name": "old"}}, dev=True))
        await node.put(REGISTER, WEB)
        with read_only(), WarningsTo(warnings.append):
            await node.put("/v1/agent/maintenance?enable=true")
            await node.put("/v1/agent/service/deregister/web", status=500)
            await configured.apply(edited)
            assert await listed(node) == {"new": "2", "disk": "critical", "_node_maintenance": "critical"}
        await configured.close()
    assert "a restart would undo them" in warnings[0]
    assert on_disk(tmp_path) == {"new", "disk", "_node_maintenance"}
    assert read_registered(tmp_path).services == ("new",)
