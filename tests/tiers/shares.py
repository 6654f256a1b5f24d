"""A pytest plugin that gives each worker its share of the quick tier's files before they are collected.

pytest-xdist otherwise lets every worker import every file, which takes almost as long as its share of the tests.
"""

import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from xdist.remote import Producer
from xdist.scheduler import EachScheduling
from xdist.workermanage import WorkerController

from tests.tiers.rules import Tier
from tests.tiers.selection import COSTS, may_have_quick_tests, selected_tier

SECONDS_PER_BYTE = 3e-5
"""Estimates the cost of a file's unlisted tests, and of importing it."""
PROMOTED = re.compile(r"^@pytest\.mark\.quick$.*?def (\w+)", re.MULTILINE | re.DOTALL)
OTHERS_FILES = "others_files"


def divide(weights: Mapping[str, float], count: int) -> list[set[str]]:
    """Divide files into shares of similar weight: the heaviest file goes to the lightest share, and so on."""
    shares: list[set[str]] = [set() for _ in range(count)]
    loads = [0.0] * count
    for file in sorted(weights, key=lambda file: (-weights[file], file)):
        lightest = loads.index(min(loads))
        shares[lightest].add(file)
        loads[lightest] += weights[file]
    return shares


def _weight_s(file: str, source: str, recorded: Mapping[str, float]) -> float:
    promoted_s = sum(recorded.get(f"{file}::{name}", 0) for name in PROMOTED.findall(source))
    return promoted_s + len(source) * SECONDS_PER_BYTE


def _weights(config: pytest.Config) -> dict[str, float]:
    weights = {}
    for path in config.rootpath.glob("tests/**/test_*.py"):
        file = path.relative_to(config.rootpath).as_posix()
        source = path.read_text()
        if may_have_quick_tests(file, source):
            weights[file] = _weight_s(file, source, config.stash[COSTS])
    return weights


class _Scheduling(EachScheduling):
    """Lets each worker run what it has collected."""

    def schedule(self) -> None:
        session = self.config.pluginmanager.getplugin("session")
        session.testscollected = sum(map(len, self.node2collection.values()))  # for the progress in percent
        super().schedule()


class _Controller:
    def __init__(self, config: pytest.Config) -> None:
        weights = _weights(config)
        self._files = set(weights)
        self._shares = divide(weights, len(config.option.tx))

    def pytest_configure_node(self, node: WorkerController) -> None:
        node.workerinput[OTHERS_FILES] = self._files - self._shares.pop()

    @pytest.hookimpl(tryfirst=True)
    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: Producer) -> EachScheduling:
        return _Scheduling(config, log)


def pytest_configure(config: pytest.Config) -> None:
    if config.option.tx and selected_tier(config) == Tier.QUICK and not hasattr(config, "workerinput"):
        config.option.maxworkerrestart = "0"  # no share is left for a replacement
        config.pluginmanager.register(_Controller(config))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    others = getattr(config, "workerinput", {}).get(OTHERS_FILES)
    if others and collection_path.is_relative_to(config.rootpath):
        return collection_path.relative_to(config.rootpath).as_posix() in others or None
    return None
