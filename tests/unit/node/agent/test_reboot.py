"""Which statuses count after a reboot of the host, and after a restart of the agent."""

import asyncio
import shutil
import uuid
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from node.errors import NoLeader
from raftstate.model.rows.catalog import SIDECAR_CHECK
from tests.support.api.http_api import SigningBackend, TestCa, serving
from tests.support.api.sidecar_stream import SERVER_SIDECAR, open_stream, register
from tests.support.promises import eventually

SIDECAR = "echo-server-1-sidecar-proxy"
CHECKS = {"probed", "job", "gateway", f"service:{SIDECAR}"}


@pytest.fixture
def reboot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], object]:
    file = tmp_path / "boot_id"
    monkeypatch.setattr("node.agent.boot.BOOT_ID", file)
    file.write_text(f"{uuid.uuid4()}\n")
    return lambda: file.write_text(f"{uuid.uuid4()}\n")


@pytest.fixture
async def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reboot) -> AsyncIterator[SigningBackend]:
    """A cluster in which all checks of a stopped agent pass. No probe ever ends."""
    monkeypatch.setattr("node.agent.checks.manager.probe_for", lambda definition, tls=None: asyncio.Event().wait)
    made = SigningBackend(TestCa())
    await made.use_root()
    async with serving(tmp_path, backend=made) as node:
        await register(node)
        stream = await open_stream(node, SIDECAR, SERVER_SIDECAR)
        await stream.until(lambda known: known.get("Leaf"))
        probed = {"TCP": "127.0.0.1:1", "Interval": "1h", "Timeout": "1h", "Status": "passing"}
        await node.put("/v1/agent/check/register", {"Name": "probed", "ServiceID": "echo-client-1"} | probed)
        for id, name in (("job", "job"), ("gateway", SIDECAR_CHECK)):
            await node.put("/v1/agent/check/register", {"ID": id, "Name": name, "TTL": "25h"})
            await node.put(f"/v1/agent/check/pass/{id}")
        node.agent.streams.end_all()  # as at the agent's stop
    yield made
    await made.close()


async def passing_after_start(directory: Path, backend: SigningBackend) -> set[str]:
    async with serving(directory, backend=backend) as node:
        await node.agent.sync.synced.wait()
        assert all(check.critical_since is None for check in node.agent.local.checks_of("echo-client-1"))
        return CHECKS & {row["CheckID"] for row in await node.get("/v1/health/state/passing")}


async def test_a_restart_keeps_all_statuses(tmp_path: Path, backend) -> None:
    assert await passing_after_start(tmp_path, backend) == CHECKS


async def test_after_a_reboot_only_an_applications_ttl_report_counts(tmp_path: Path, backend, reboot) -> None:
    reboot()
    assert await passing_after_start(tmp_path, backend) == {"job"}


async def test_a_restart_before_the_servers_have_heard_of_the_reboot_adopts_nothing(
    tmp_path: Path, backend, reboot
) -> None:
    reboot()
    backend.away = NoLeader()
    async with serving(tmp_path, backend=backend) as node:
        await eventually(lambda: node.agent.sync.pending)
    backend.away = None
    assert await passing_after_start(tmp_path, backend) == {"job"}


async def test_the_next_restart_is_no_reboot(tmp_path: Path, backend, reboot) -> None:
    reboot()
    async with serving(tmp_path, backend=backend) as node:
        await node.agent.sync.synced.wait()
        node.agent.local.set_result("probed", "passing", "", 0.0)
        await eventually(lambda: not node.agent.sync.pending)
    assert "probed" in await passing_after_start(tmp_path, backend)


@pytest.mark.parametrize("unknown", ["recorded", "current"])
async def test_without_a_boot_id_statuses_are_adopted(tmp_path: Path, backend, reboot, unknown) -> None:
    reboot()
    if unknown == "recorded":
        shutil.rmtree(tmp_path / "agent" / "boot")
    else:
        (tmp_path / "boot_id").unlink()
    assert await passing_after_start(tmp_path, backend) == CHECKS
