"""Fixed seeds run without a violation, runs are reproducible, and past failing seeds are regression tests."""

import os
import subprocess
import sys

import pytest

from tests.simulation.run import report
from tests.simulation.scenario import play

FOUND: dict[int, str] = {
    334: "a crash armed within a disk write outlived the faults, so the cluster never settled (simulation)",
    3016: "a leader that woke late was held to an entry that was committed after its term (simulation)",
    4247: "iterators of a dead server reached its disk when the collector ran: seeds did not repeat (simulation)",
    600048: "a snapshot whose chunks overtook one another took a heartbeat's patience for each of them",
    50527: "an acknowledgement that waited for the disk left after a new leader had its entries replaced",
    913003819: "the reply to a late message of the leader's older term confirmed later rounds, and so its lease",
    913004103: "a stall outlived the faults, so the cluster never settled (simulation)",
    8001026: "pysyncobj's constructor read a property too early, so a non-voter could not start from a snapshot",
}
"""seed -> what it found. Seeds shift when the scenario changes; these stay as samples of that neighbourhood."""


@pytest.mark.quick
def test_ten_seeds_violate_no_invariant() -> None:
    check_seeds(range(10))


def test_more_seeds_violate_no_invariant() -> None:
    check_seeds(range(10, 150))


def check_seeds(seeds: range) -> None:
    operations = elections = 0
    for outcome in map(play, seeds):
        assert outcome.violation is None, report(play(outcome.seed, verbose=True), lines=80)
        operations += outcome.finished
        elections += outcome.elections
    # A simulation in which nothing happens proves nothing.
    assert operations > 50 * len(seeds)
    assert elections > 2 * len(seeds)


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
