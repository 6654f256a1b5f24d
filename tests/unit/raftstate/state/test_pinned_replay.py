"""A log that was written at any feature level gives the state that it gave when that level was current."""

import sys
from functools import cache

import pytest

from raftstate.state import levels
from raftstate.state.machine import StateMachine
from tests.support.nodes.released import PREVIOUS
from tests.support.state import pinned_logs, replay

LEVELS = range(PREVIOUS.level + 1)
_all_logs = cache(pinned_logs.load)


def differences(level: int):
    """Yield, for each log of a level that now gives another state, the first position at which that shows."""
    logs = [log for log in _all_logs() if log.level == level]
    assert logs, "run python -m tests.support.state.pinned_logs"
    for log in logs:
        for now, pinned in zip(replay.digests(log.steps), log.digests, strict=True):
            if now != pinned:
                yield f"{log.name}: differs from {log.release} after {now[0]} steps"
                break


@pytest.mark.quick
@pytest.mark.parametrize("level", LEVELS)
def test_the_logs_of_a_level_give_their_pinned_digests(level: int) -> None:
    assert list(differences(level)) == []


@pytest.mark.slow
@pytest.mark.parametrize("level", LEVELS)
def test_a_level_that_is_replayed_by_the_rules_of_another_is_noticed(level: int, monkeypatch) -> None:
    other = level + 1 if level in (0, 6) else level - 1  # levels 5 and 6 have the same rules
    StateMachine()  # imports every family of commands
    level_of = levels.level_of

    def wrong_level_of(store) -> int:
        return other if level_of(store) == level else level_of(store)

    for name, module in list(sys.modules.items()):
        if name.startswith("raftstate.") and vars(module).get("level_of") is level_of:
            monkeypatch.setattr(module, "level_of", wrong_level_of)
    assert any(differences(level))
