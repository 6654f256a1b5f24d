"""Thousands of seeds run without a violation, runs are reproducible, and past failing seeds are regression tests."""

from __future__ import annotations

import datetime
import multiprocessing
import os
import subprocess
import sys

import pytest

from tests.simulation.run import play_many, report
from tests.simulation.scenario import play

SEEDS = int(os.environ.get("LICTOR_SIMULATION_SEEDS", "150"))
FIRST = datetime.datetime.now(datetime.UTC).date().toordinal() * SEEDS
"""Each day has seeds of its own, so that few a run are many in a year."""

FOUND: dict[int, str] = {
    334: "a crash armed within a disk write outlived the faults, so the cluster never settled (simulation)",
    3016: "a leader that woke late was held to an entry that was committed after its term (simulation)",
    4247: "iterators of a dead server reached its disk when the collector ran: seeds did not repeat (simulation)",
    600048: "a snapshot whose chunks overtook one another took a heartbeat's patience for each of them",
    50527: "an acknowledgement that waited for the disk left after a new leader had its entries replaced",
}
"""seed -> what it found. Seeds shift when the scenario changes; these stay as samples of that neighbourhood."""


@pytest.mark.timeout(2400)
def test_no_seed_violates_an_invariant() -> None:
    operations = elections = 0
    for outcome in play_many(range(FIRST, FIRST + SEEDS), multiprocessing.cpu_count()):
        assert outcome.violation is None, report(play(outcome.seed, verbose=True), lines=80)
        operations, elections = operations + outcome.finished, elections + outcome.elections
    # A simulation in which nothing happens proves nothing.
    assert operations > 50 * SEEDS
    assert elections > 2 * SEEDS


@pytest.mark.parametrize("seed", FOUND)
def test_a_seed_that_once_failed_passes(seed: int) -> None:
    outcome = play(seed)
    assert outcome.violation is None, report(play(seed, verbose=True))


@pytest.mark.parametrize("seed", [3, 17, 42])
def test_a_seed_reproduces_exactly(seed: int) -> None:
    first, again = play(seed), play(seed)
    assert (first.transcript, first.events) == (again.transcript, again.events)
    # Also in another process, whose string hashes differ.
    code = f"from tests.simulation.scenario import play; print(play({seed}).transcript)"
    environment = {**os.environ, "PYTHONHASHSEED": "12345", "PYTHONPATH": os.pathsep.join(sys.path)}
    other = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True, timeout=300
    )
    assert other.stdout.strip() == first.transcript
    assert play(seed + 1).transcript != first.transcript
