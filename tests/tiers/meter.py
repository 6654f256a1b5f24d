"""A pytest plugin that records the costs of tests on request, and fails an expensive one that has none."""

import re
from collections.abc import Generator
from os import times
from pathlib import Path
from time import monotonic, process_time  # by name, because tests replace the modules' clocks
from typing import Any, NamedTuple

import pytest

from tests.tiers import costs
from tests.tiers.rules import Tier, must_be_listed
from tests.tiers.selection import COSTS, markers_of, selected_tier, tier_of_item

WORKERS_PER_CORE = 2
SCHEDULER_STATISTICS = Path("/proc/self/schedstat")


class Usage(NamedTuple):
    """A reading of the clocks, or the difference between two."""

    cpu_s: float
    """Of this process, and of the children that it has waited for."""
    wall_s: float
    """Without the time that this process waited for a CPU."""

    @classmethod
    def now(cls) -> Usage:
        return cls(_used_cpu_s(), monotonic() - _waited_for_cpu_s())

    def since(self, start: Usage) -> Usage:
        return Usage(self.cpu_s - start.cpu_s, self.wall_s - start.wall_s)

    @property
    def cost_s(self) -> float:
        """A test that only waits still occupies a worker."""
        return max(self.cpu_s, self.wall_s / WORKERS_PER_CORE)


def _used_cpu_s() -> float:
    used = times()
    return process_time() + used.children_user + used.children_system


def _waited_for_cpu_s() -> float:
    try:
        return int(SCHEDULER_STATISTICS.read_text().split()[1]) / 1e9
    except OSError:
        return 0.0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-costs", action="store_true", help=f"update {costs.TABLE} for the tests that run")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Meter())
    if config.option.record_costs and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(config.rootpath))


class _Meter:
    """Runs where the tests do, and adds its measurements to their reports."""

    def __init__(self) -> None:
        self._start = Usage.now()
        self._shared_fixtures_s: dict[str, float] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self) -> None:
        self._start = Usage.now()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        start = Usage.now()
        result = yield
        self._shared_fixtures_s[fixturedef.argname] = Usage.now().since(start).cost_s
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Function) -> Generator[None, Any, Any]:
        report = yield
        is_recording = item.config.option.record_costs
        if report.when == "teardown" and is_recording:
            self._add_cost(item, report)
        elif report.when == "call" and report.passed and selected_tier(item.config) and not is_recording:
            self._fail_if_expensive(item, report)
        return report

    def _add_cost(self, item: pytest.Function, report: Any) -> None:
        if tier_of_item(item) == Tier.FULL:
            return
        # Whichever test comes first pays for a shared fixture, so all that use an expensive one leave the quick tier.
        fixtures_s = sum(self._shared_fixtures_s.get(name, 0) for name in item.fixturenames)
        report.needs_row = fixtures_s > costs.SHARED_FIXTURES_S_MAX or must_be_listed(item.nodeid, markers_of(item))
        report.cost_s = Usage.now().since(self._start).cost_s

    def _fail_if_expensive(self, item: pytest.Function, report: Any) -> None:
        if tier_of_item(item) == Tier.FULL or costs.function_of(item.nodeid) in item.config.stash[COSTS]:
            return
        cpu_s = _used_cpu_s() - self._start.cpu_s
        if cpu_s > costs.UNLISTED_CPU_S_MAX:
            report.outcome = "failed"
            report.longrepr = (
                f"This test passed, but took {cpu_s:.1f} s of CPU time that no budget accounts for. Make it cheaper, "
                f"mark it slow, or run: pytest --record-costs {costs.file_of(item.nodeid)}"
            )


class _Recorder:
    """Rewrites the rows of the tests that have run."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._measured_s: dict[str, list[float]] = {}
        self._needing_rows: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function = costs.function_of(report.nodeid)
        if report.when == "teardown":
            self._measured_s.setdefault(function, []).append(getattr(report, "cost_s", 0))
        if getattr(report, "needs_row", False):
            self._needing_rows.add(function)

    def pytest_sessionfinish(self) -> None:
        table = {function: cost_s for function, cost_s in costs.read(self._root).items() if self._exists(function)}
        for function, tests_s in self._measured_s.items():
            table.pop(function, None)
            if costs.deserves_row(tests_s) or function in self._needing_rows:
                table[function] = sum(tests_s)
        costs.write(self._root, table)

    def _exists(self, function: str) -> bool:
        path = self._root / costs.file_of(function)
        name = function.rpartition("::")[2]
        return path.exists() and name in re.findall(r"\btest_\w+", path.read_text())
