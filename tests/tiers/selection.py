"""A pytest plugin that selects a tier. A plain ``pytest`` runs the quick one, and ``pytest FILE`` all of a file."""

import os
import re
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.tiers import costs
from tests.tiers.rules import CLUSTER_LAYERS, FULL_MARKERS, MARKED_LAYERS, PROMOTING_MARKERS, Tier, layer_of, tier_of

COSTS = pytest.StashKey[dict[str, float]]()
MARKED_AS_A_WHOLE = re.compile(rf"^pytestmark = (\[[^\]]*)?pytest\.mark\.({'|'.join(FULL_MARKERS)})\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", type=Tier, choices=list(Tier), help="run what this tier adds to the one before it")
    parser.addoption("--all", action="store_true", help="run the tests of all tiers")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    config.stash[COSTS] = costs.read(config.rootpath)
    for name, meaning in FULL_MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}, so only the full tier runs it")
    for name, meaning in PROMOTING_MARKERS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")


def selected_tier(config: pytest.Config) -> Tier | None:
    """Return the tier to run, or None if the command line selects the tests in another way."""
    options = config.option
    if options.tier:
        return Tier(options.tier)
    if options.all or options.file_or_dir or options.markexpr or options.keyword:
        return None
    return Tier.QUICK


def markers_of(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def tier_of_item(item: pytest.Item) -> Tier:
    is_listed = costs.function_of(item.nodeid) in item.config.stash[COSTS]
    return tier_of(item.nodeid, markers_of(item), is_listed=is_listed)


def may_have_quick_tests(file: str, source: str) -> bool:
    """Decide from a file's text, because importing it takes time, and may need packages that are not installed."""
    if "mark.quick" in source:
        return True
    if layer_of(file) in (*MARKED_LAYERS, *CLUSTER_LAYERS):
        return False
    return not MARKED_AS_A_WHOLE.search(source)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if selected_tier(config) != Tier.QUICK or not collection_path.is_relative_to(config.rootpath):
        return None
    name = collection_path.relative_to(config.rootpath).as_posix()
    if layer_of(name) in MARKED_LAYERS:
        return True
    if collection_path.match("test_*.py") and not may_have_quick_tests(name, collection_path.read_text()):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if marker := MARKED_LAYERS.get(layer_of(item.nodeid)):
            item.add_marker(marker)
    if tier := selected_tier(config):
        items[:] = [item for item in items if tier_of_item(item) == tier]


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if selected_tier(config) == Tier.QUICK:
        terminalreporter.write_line("This was the quick tier. .ci/run adds the merge tier, and .ci/full all tests.")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _failed_in_ci((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _failed_in_ci((yield))


def _failed_in_ci(report: Any) -> Any:
    """CI installs all that tests need, so whatever makes one skip, such as a missing program, is a failure there."""
    if report.skipped and os.environ.get("CI") and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"CI skips no test; see .ci/install.sh. {report.longrepr[-1]}"
    return report
