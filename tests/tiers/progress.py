"""A pytest plugin for the gate's parts. It lists files that pass and tests that fail, as that happens.

So an interrupted run can resume, and does not lose its failures.
"""

import os
from collections import Counter
from collections.abc import Generator, Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.downloads import DownloadFailed
from tests.tiers.costs import file_of
from tests.tiers.results import add_failure

BACKGROUND_TIMEOUT_S = 3 * 3600


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--passed-files", type=Path, help="skip the files in this list, and add those that pass")
    parser.addoption("--failures", type=Path, help="add each test that fails to this list")
    parser.addoption("--background", action="store_true", help="allow each test hours, because it gets little CPU")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.option.passed_files:
        config.pluginmanager.register(_Skipper(config.rootpath, path))
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(_Writer(path))
    if config.option.failures and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Failures(config.option.failures))


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.config.option.background:
        item.add_marker(pytest.mark.timeout(BACKGROUND_TIMEOUT_S), append=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    report = yield
    report.is_failed_download = call.excinfo is not None and call.excinfo.errisinstance(DownloadFailed)
    return report


class _Failures:
    """Lists the failures. If there are only failed downloads, pytest exits with ``EX_TEMPFAIL``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._failed_downloads = 0

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed and getattr(report, "is_failed_download", False):
            self._failed_downloads += 1
        elif report.failed:
            add_failure(self._path, report.nodeid)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._failed_downloads and self._failed_downloads == session.testsfailed:
            session.exitstatus = os.EX_TEMPFAIL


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
