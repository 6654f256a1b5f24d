"""A started application does not wait for its next check, and a dead or flapping one is treated as usual."""

import asyncio
import itertools
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from node.agent.checks.probes import probe_for
from node.agent.checks.runner import JITTER, CheckResult, CheckRunner, run_probe
from node.config.definitions.services_and_checks import CheckDefinition
from node.processes.sidecar.agent_stream import run_check
from raftstate.model.rows.catalog import CRITICAL, PASSING
from tests.support.timing.virtual_time import in_virtual_time

INTERVAL_S = 30.0
SHORTEST_INTERVAL_S = INTERVAL_S * (1 - JITTER)
REFUSES = "refuses"


class App:
    """An application in a given state, with the runner of its check."""

    def __init__(self, state: str, **fields: Any) -> None:
        self.state = state
        self.status = CRITICAL
        self.probed_at: list[float] = []
        definition = CheckDefinition(check_id="c", **{"tcp": "127.0.0.1:1", "interval": INTERVAL_S, **fields})
        self.runner = CheckRunner(definition, self._probe, self._report)

    async def _probe(self) -> CheckResult:
        self.probed_at.append(asyncio.get_running_loop().time())
        if self.state == REFUSES:
            raise ConnectionRefusedError
        return CheckResult(self.state, "")

    def _report(self, status: str, _: str) -> None:
        self.status = status

    async def change(self, state: str, expected: str) -> float:
        """Change the state, and return the time until the check has the expected status."""
        loop = asyncio.get_running_loop()
        started = loop.time()
        self.state = state
        while self.status != expected:  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.05)
        return loop.time() - started

    async def shortest_pause_s(self) -> float:
        """Return the shortest pause within the next ten intervals."""
        self.probed_at.clear()
        await asyncio.sleep(10 * INTERVAL_S)
        return min(second - first for first, second in itertools.pairwise(self.probed_at))


@asynccontextmanager
async def checked(state: str, **options: Any) -> AsyncIterator[App]:
    app = App(state, **options)
    task = asyncio.create_task(app.runner.run())
    await asyncio.sleep(1.01)  # the first run
    try:
        yield app
    finally:
        task.cancel()


@pytest.mark.parametrize("downtime_s", [1, 10, 100, 1000])
@in_virtual_time
async def test_an_app_that_returns_waits_a_fifth_of_its_downtime(downtime_s: float) -> None:
    async with checked(PASSING) as app:
        for _ in range(2):
            await app.change(REFUSES, CRITICAL)
            await asyncio.sleep(downtime_s)
            assert await app.change(PASSING, PASSING) < min(downtime_s / 5, INTERVAL_S * (1 + JITTER)) + 0.1


@pytest.mark.parametrize("state", [REFUSES, CRITICAL])
@in_virtual_time
async def test_after_five_intervals_a_dead_app_is_probed_as_usual(state: str) -> None:
    async with checked(state) as app:
        app.runner.rerun()
        await asyncio.sleep(5 * INTERVAL_S)
        assert await app.shortest_pause_s() >= SHORTEST_INTERVAL_S


@pytest.mark.parametrize("state", [CRITICAL, PASSING])
@in_virtual_time
async def test_other_checks_keep_their_interval(state: str) -> None:
    async with checked(state) as app:
        assert await app.shortest_pause_s() >= SHORTEST_INTERVAL_S


@in_virtual_time
async def test_a_rerun_starts_at_once_and_short_pauses_follow() -> None:
    async with checked(CRITICAL) as app:
        app.runner.rerun()
        await asyncio.sleep(0.01)
        assert len(app.probed_at) == 2
        await asyncio.sleep(1)
        assert await app.change(PASSING, PASSING) < 0.3
        assert await app.shortest_pause_s() >= SHORTEST_INTERVAL_S


SCRIPT = {"tcp": "", "args": ("expensive",)}


@pytest.mark.parametrize(("fields", "runs"), [(SCRIPT, 1), ({}, 3)])
@in_virtual_time
async def test_a_failing_hourly_check_is_not_repeated_quickly(fields: dict[str, Any], runs: int) -> None:
    async with checked(CRITICAL, interval=3600.0, **fields) as app:
        app.probed_at.clear()
        app.runner.rerun()
        await asyncio.sleep(30)
        assert len(app.probed_at) == runs


@pytest.mark.parametrize("interval_s", [10.0, 300.0, 3600.0])
@in_virtual_time
async def test_a_script_is_repeated_only_a_few_times_but_sooner_than_its_interval(interval_s: float) -> None:
    async with checked(CRITICAL, interval=interval_s, **SCRIPT) as app:
        app.probed_at.clear()
        app.runner.rerun()
        await asyncio.sleep(interval_s)
        assert len(app.probed_at) <= 8
        app.runner.rerun()
        await asyncio.sleep(0.01)
        assert await app.change(PASSING, PASSING) < interval_s / 100 + 0.1


@in_virtual_time
async def test_an_app_that_fails_for_long_and_then_restarts_gets_short_pauses_again() -> None:
    async with checked(REFUSES) as app:
        app.state = CRITICAL
        await asyncio.sleep(10 * INTERVAL_S)
        app.state = REFUSES
        assert await app.shortest_pause_s() < 0.2


@in_virtual_time
async def test_thresholds_take_as_long_as_without_retries() -> None:
    async with checked(PASSING, success_before_passing=3, failures_before_critical=3) as app:
        assert await app.change(REFUSES, CRITICAL) >= 2 * SHORTEST_INTERVAL_S
        recovery = asyncio.create_task(app.change(PASSING, PASSING))
        for _ in range(10):
            app.runner.rerun()
            await asyncio.sleep(1)
        assert await recovery >= 2 * SHORTEST_INTERVAL_S


@pytest.mark.parametrize("field", ["http", "tcp", "grpc", "h2ping"])
async def test_each_kind_of_check_reports_a_refusal_also_from_a_sidecar(field: str) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"localhost:{closed.getsockname()[1]}"
        fields: dict[str, Any] = {field: f"http://{address}/" if field == "http" else address}
        definition = CheckDefinition(interval=1, **fields)
        probe = probe_for(definition)
        assert probe is not None
        assert (await run_probe(probe, definition)).is_refused
        assert (await run_check(msgspec.json.encode(definition).decode(), "127.0.0.1", None)).address
