"""The simulation can fail: each planted bug is caught within a bounded number of seeds."""

import logging

import pytest

from tests.simulation.planted import PLANTED, SEEDS
from tests.simulation.scenario import play

pytestmark = pytest.mark.slow

FROM = {
    "campaigns right after a restart": 222,
    "extends its lease with stall notices": 87,
    "counts a vote twice": 144,
    "consistent read without a round": 23,
    "keeps a membership taken back": 31,
    "makes a snapshot amid a restore": 85,
    "votes with a shortened journal": 17,
}
"""Where to begin to look; elsewhere it takes longer."""


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(bug: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "raftstate")
    start = FROM.get(bug, 0)
    for seed in range(start, start + SEEDS):
        outcome = play(seed, PLANTED[bug])
        if outcome.violation is not None:
            # The same seed without the bug is well, so it is the bug that was caught.
            assert play(seed).violation is None
            return
    pytest.fail(f"{SEEDS} seeds did not notice that a server {bug}")
