"""A pytest plugin that appends each test file to a list once all its tests have passed, so that a run can resume."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from tests.tiers.costs import file_of


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--passed-files", type=Path, help="skip the files in this list, and add those that pass")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.option.passed_files:
        config.pluginmanager.register(_Skipper(config.rootpath, path))
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(_Writer(path))


class _Skipper:
    def __init__(self, root: Path, path: Path) -> None:
        names = path.read_text().splitlines() if path.exists() else []
        self._passed = {root / name for name in names}

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.path not in self._passed]


class _Writer:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._remaining: Counter[str] = Counter()
        self._incomplete: set[str] = set()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._expect(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._expect(ids)

    def _expect(self, tests: Iterable[str]) -> None:
        for file, count in Counter(map(file_of, tests)).items():
            self._remaining[file] = count

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = file_of(report.nodeid)
        if not report.passed and not hasattr(report, "wasxfail"):
            self._incomplete.add(file)
        if report.when != "teardown":
            return
        self._remaining[file] -= 1
        if self._remaining[file] == 0 and file not in self._incomplete:
            with self._path.open("a") as passed:
                passed.write(f"{file}\n")
