"""What happens to a check that is registered again."""

import asyncio
from pathlib import Path

import pytest

from node.agent.checks.runner import CheckResult
from node.processes.startup.configured import ConfiguredAgent
from tests.support.api.http_api import serving
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

REGISTER = "/v1/agent/service/register"
CHECK = {"TCP": "127.0.0.1:1", "Interval": "1h", "Timeout": "1h", "Status": "passing"}
WEB = {"Name": "web", "Check": CHECK}


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.Future[CheckResult]]:
    """Each run of a probe, which lasts until the test gives it a result."""
    started = []

    def probe() -> asyncio.Future[CheckResult]:
        started.append(asyncio.get_running_loop().create_future())
        return started[-1]

    monkeypatch.setattr("node.agent.checks.manager.probe_for", lambda definition, tls=None: probe)
    monkeypatch.setattr("node.agent.checks.runner.FIRST_RUN_MAX_S", 0.001)
    return started


async def test_an_unchanged_check_keeps_its_probe_and_runs_again_after_it(tmp_path: Path, probes) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        await eventually(lambda: probes)
        for port in (80, 81):
            await node.put(REGISTER, WEB | {"Port": port})
        assert [probe.done() for probe in probes] == [False]
        probes[0].set_result(CheckResult("critical", "timed out"))
        await eventually(lambda: len(probes), equals=2)
        assert node.agent.local.checks["service:web"].row.status == "critical"


async def test_an_unchanged_check_does_not_wait_for_its_interval_or_its_threshold(tmp_path: Path, probes) -> None:
    web = {"Name": "web", "Check": CHECK | {"SuccessBeforePassing": 3}}
    async with serving(tmp_path) as node:
        for count, status in enumerate(("critical", "passing"), 1):
            await node.put(REGISTER, web)
            await eventually(lambda: len(probes), equals=count)
            probes[-1].set_result(CheckResult(status, ""))
            await eventually(lambda: node.agent.local.checks["service:web"].row.status, equals=status)


async def test_a_changed_check_replaces_its_probe(tmp_path: Path, probes) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, WEB)
        await eventually(lambda: probes)
        await node.put(REGISTER, {"Name": "web", "Check": CHECK | {"TCP": "127.0.0.1:2"}})
        await eventually(lambda: [probe.cancelled() for probe in probes], equals=[True, False])


async def test_an_unchanged_script_stops_when_scripts_are_disabled(tmp_path: Path, probes) -> None:
    async with serving(tmp_path, enable_script_checks=True) as node:
        await node.put(REGISTER, {"Name": "web", "Check": {"Args": ["true"], "Interval": "1h"}})
        await eventually(lambda: probes)
        node.agent.options.enable_script_checks = False
        node.agent.checks.add(node.agent.local.checks["service:web"])
        await eventually(probes[0].cancelled)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (REGISTER, {"Name": "web", "Check": {"TTL": "1h"}}),
        ("/v1/agent/check/register", {"ID": "service:web", "Name": "web", "ServiceID": "web", "TTL": "1h"}),
    ],
)
async def test_a_registration_restarts_the_critical_time_and_a_reload_does_not(tmp_path: Path, path, body) -> None:
    files = agent_of({"service": {"name": "web", "check": {"ttl": "1h"}}}, dev=True)
    async with serving(tmp_path) as node:
        checks = node.agent.local.checks
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(files)
        await node.put("/v1/agent/check/fail/service:web")
        crashed_at = checks["service:web"].critical_since
        await configured.apply(files)
        assert checks["service:web"].critical_since == crashed_at
        await node.put(path, body)
        assert (checks["service:web"].row.status, checks["service:web"].critical_since) == ("critical", None)
        await node.put("/v1/agent/check/fail/service:web")
        assert checks["service:web"].critical_since > crashed_at
        await configured.close()


async def test_a_check_that_moves_to_another_service_gets_no_old_report_at_a_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, {"Name": "web", "Check": {"CheckID": "moved", "TTL": "1h"}})
        await node.put("/v1/agent/check/pass/moved")
        await node.put(REGISTER, {"Name": "db", "Check": {"CheckID": "moved", "TTL": "1h"}})
    async with serving(tmp_path) as node:
        row = node.agent.local.checks["moved"].row
        assert (row.service_id, row.status) == ("db", "critical")
