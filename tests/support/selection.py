"""A pytest plugin that selects tests by marker: a plain ``pytest`` runs those that any user can run in minutes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest

MARKERS = {
    "root": "need root",
    "external": "need other programs",
    "slow": "are slow",
}
"""The markers of the tests that a plain run leaves out."""
LAYERS = {"hosts": "root", "packages": "root", "kubernetes": "root", "ui": "external", "soak": "slow"}
"""The directories in which every test has a marker."""
LEFT_OUT = pytest.StashKey[dict[str, int]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help=f"also run the tests marked {', '.join(MARKERS)}")


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in MARKERS.items():
        config.addinivalue_line("markers", f"{name}: tests that {meaning}; a plain run leaves them out")


def is_plain(config: pytest.Config) -> bool:
    """Whether the command line selects no tests itself."""
    options = config.option
    return not (options.all or options.file_or_dir or options.markexpr or options.keyword)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    reasons = {}
    for item in items:
        if marker := LAYERS.get(item.nodeid.removeprefix("tests/").partition("/")[0]):
            item.add_marker(marker)
        if marker := next(filter(item.get_closest_marker, MARKERS), None):
            reasons[item] = marker
    if is_plain(config):
        items[:] = [item for item in items if item not in reasons]
        config.stash[LEFT_OUT] = counts = dict(Counter(reasons.values()))
        getattr(config, "workeroutput", {})["left_out"] = counts


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """In a parallel run, only the workers collect."""
    if counts := getattr(node, "workeroutput", {}).get("left_out"):
        node.config.stash[LEFT_OUT] = counts


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if counts := config.stash.get(LEFT_OUT, None):
        reasons = ", ".join(f"{counts[name]:,} that {meaning}" for name, meaning in MARKERS.items() if name in counts)
        terminalreporter.write_line(f"Left out {sum(counts.values()):,} tests: {reasons}.")
        terminalreporter.write_line("To run them all: sudo .venv/bin/pytest --all   (.ci/run installs the programs)")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _failed_in_ci((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _failed_in_ci((yield))


def _failed_in_ci(report: Any) -> Any:
    """CI runs every test, so whatever makes one skip, such as a missing program, is a failure there."""
    if report.skipped and os.environ.get("CI") and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"CI skips no test; see .ci/run. {report.longrepr[-1]}"
    return report
