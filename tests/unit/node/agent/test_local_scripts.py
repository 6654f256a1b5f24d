"""With ``enable_local_script_checks``, only an agent's files can make it run a command."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.checks import manager
from node.agent.checks.runner import CheckResult, CheckRunner
from node.agent.registrations import Registrations
from node.errors import NodeError
from node.processes.startup.configured import ConfiguredAgent
from tests.support.api.http_api import SigningBackend, TestCa, serving
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

SCRIPT = {"Args": ["backup"], "Interval": "1s"}
DAILY = {"id": "daily", "name": "daily", "args": ["backup"], "interval": "24h"}
CHECKS = "/v1/agent/check/register"
SERVICES = "/v1/agent/service/register"


@pytest.fixture(autouse=True)
def no_process(monkeypatch) -> None:
    async def probe() -> CheckResult:
        return CheckResult("passing", "it ran")

    monkeypatch.setattr(manager, "probe_for", lambda definition, **_: probe)


def files(*, is_enabled: bool = True, **definitions):
    return agent_of(definitions | {"enable_local_script_checks": is_enabled}, dev=True)


@asynccontextmanager
async def agent_with(directory: Path, definitions, **options):
    async with serving(directory, configured_scripts=definitions.scripts(), **options) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(definitions)
        try:
            yield node, configured
        finally:
            await configured.close()


def output(node, check_id: str) -> str:
    return node.agent.local.checks[check_id].row.output


async def test_the_api_cannot_register_the_command_of_a_file(tmp_path: Path) -> None:
    async with agent_with(tmp_path, files(check=DAILY)) as (node, _):
        for path, body in (
            (CHECKS, {"Name": "remote"} | SCRIPT),
            (CHECKS, {"ID": "daily", "Name": "daily"} | SCRIPT),
            (SERVICES, {"Name": "web", "Check": SCRIPT}),
            (SERVICES, {"Name": "web", "Checks": [{"TTL": "1h"}, SCRIPT]}),
            (SERVICES, {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Check": SCRIPT}}}),
        ):
            assert "disabled on this agent from remote calls" in await node.put(path, body, status=400)
        assert [check.definition.interval for check in node.agent.local.checks.values()] == [86400]


@pytest.mark.slow
async def test_a_script_that_the_api_has_saved_does_not_run(tmp_path: Path) -> None:
    backend = SigningBackend(TestCa())
    await backend.use_root()
    async with serving(tmp_path, backend=backend, enable_script_checks=True) as node:
        await node.put(CHECKS, {"Name": "remote", "Status": "passing"} | SCRIPT)
        await node.put(SERVICES, {"Name": "web", "Check": SCRIPT})
    async with agent_with(tmp_path, files(check=DAILY), backend=backend) as (node, _):
        assert node.agent.local.checks["remote"].row.status == "critical"
        assert "from remote calls" in output(node, "remote")
        assert "from remote calls" in output(node, "service:web")
        assert list(node.agent.checks._runners) == ["daily"]


@pytest.mark.slow
async def test_only_a_reload_repeats_the_script_of_a_service(tmp_path: Path, monkeypatch) -> None:
    repeated = Mock()
    monkeypatch.setattr(CheckRunner, "register_again", repeated)
    async with agent_with(tmp_path, files(service={"name": "web", "check": DAILY})) as (node, configured):
        await node.put(SERVICES, {"Name": "web", "Tags": ["new"]})
        assert list(node.agent.checks._runners) == ["daily"]
        repeated.assert_not_called()
        await configured.apply(files(service={"name": "web", "check": DAILY}))
        repeated.assert_called_once()


async def test_the_script_of_a_sidecar_in_a_file_runs_until_the_setting_is_turned_off(tmp_path: Path) -> None:
    web = {"name": "web", "port": 80, "connect": {"sidecar_service": {"port": 21000, "check": DAILY}}}
    async with agent_with(tmp_path, files(service=web)) as (node, configured):
        assert list(node.agent.checks._runners) == ["daily"]
        await configured.apply(files(service=web, is_enabled=False))
        assert "Scripts are disabled" in output(node, "daily")
        assert not node.agent.checks._runners


@pytest.mark.slow
@pytest.mark.parametrize("is_valid", [True, False])
async def test_an_edited_script_keeps_its_status_at_a_restart_only_if_it_will_run(
    tmp_path: Path, monkeypatch, is_valid: bool
) -> None:
    backend = SigningBackend(TestCa())
    await backend.use_root()
    async with agent_with(tmp_path, files(check=DAILY), backend=backend) as (node, _):
        await eventually(lambda: output(node, "daily") == "it ran")
        await node.agent.sync.wait_for_push(("check", "daily"), 10.0)
    monkeypatch.setattr(manager, "probe_for", lambda definition, **_: asyncio.Event().wait)
    edited = files(check=DAILY | {"args": ["backup", "-v"]})
    if not is_valid:
        monkeypatch.setattr(Registrations, "register_check", AsyncMock(side_effect=NodeError("rejected")))
    async with agent_with(tmp_path, edited, backend=backend) as (node, _):
        await eventually(lambda: not node.agent.local.checks["daily"].awaits_first_run)
        assert node.agent.local.checks["daily"].row.status == ("passing" if is_valid else "critical")
