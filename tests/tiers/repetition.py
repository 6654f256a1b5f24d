"""A pytest plugin that runs the selected tests again and again in one process, to find races.

A process that has run a test before is faster, and so meets orders of events that a single run rarely does.
"""

import random
from collections import Counter
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from time import monotonic  # by name, because tests replace the module's clock
from typing import Any

import pytest

from tests.tiers.costs import file_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--repeat-minutes", type=float, help="repeat the tests with fresh fixtures for this long")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.repeat_minutes is None:
        return
    if config.option.tx:
        raise pytest.UsageError("--repeat-minutes uses one process: name the tests to repeat, and omit -n")
    config.pluginmanager.register(_Repeater(config.option.repeat_minutes * 60))


@dataclass
class _File:
    """The selected tests of one file, and how much they have run."""

    items: list[pytest.Item] = field(default_factory=list)
    runs: int = 0
    spent_s: float = 0.0

    def run(self) -> None:
        """Run each test once. The last has no successor, so pytest tears down all fixtures after it."""
        started_s = monotonic()
        for item, successor in zip_longest(self.items, self.items[1:]):
            item.ihook.pytest_runtest_protocol(item=item, nextitem=successor)
            if item.session.shouldfail:
                raise item.session.Failed(item.session.shouldfail)
        self.runs += 1
        self.spent_s += monotonic() - started_s


class _Repeater:
    """Gives all files the same time, so a cheap one runs more often."""

    def __init__(self, duration_s: float) -> None:
        self._duration_s = duration_s
        self._files: dict[str, _File] = {}
        self._failures: Counter[str] = Counter()
        self._old_sections: Counter[str] = Counter()
        """By test: how many sections of captured output its earlier runs have left."""

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly or not session.items:
            return None
        for item in session.items:
            self._files.setdefault(file_of(item.nodeid), _File()).items.append(item)
        self._repeat(random.SystemRandom().sample(list(self._files.values()), len(self._files)))
        return True

    def _repeat(self, files: Sequence[_File]) -> None:
        deadline_s = monotonic() + self._duration_s
        while True:
            min(files, key=lambda file: file.spent_s).run()
            if monotonic() >= deadline_s:
                return

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Let a failure show only the output of its own run."""
        report = yield
        del report.sections[: self._old_sections[report.nodeid]]
        if report.when == "teardown":
            self._old_sections[report.nodeid] += len(report.sections)
        if report.failed:
            self._failures[report.nodeid] += 1
        return report

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        terminalreporter.section("repetitions")
        for name, file in sorted(self._files.items()):
            terminalreporter.write_line(f"{file.runs:5} runs of {name}")
        for test, count in sorted(self._failures.items()):
            terminalreporter.write_line(f"{count:5} failures of {test}")
