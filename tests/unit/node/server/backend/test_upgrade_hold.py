"""The countdown to the end of an upgrade's hold, and the first raise of a new cluster's level."""

import asyncio
from types import SimpleNamespace

from node.backend.protocol.action_rpcs import ActionKind
from node.errors import Unreachable
from node.server.backend.actions import Actions
from node.server.backend.feature_level import HOLD_STEP_S, FeatureLevel
from raftstate.model.levels import LEVEL, OLDEST_LEVEL
from raftstate.state.commands import KVSet
from raftstate.state.levels import HOLD_KEY, KEY, remaining_hold_s
from raftstate.state.machine import StateMachine
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time


def below_level():
    backend = LocalBackend()
    backend.machine = StateMachine()
    actions = Actions(lambda: backend.machine.store, backend.apply)
    return (
        backend,
        actions,
        FeatureLevel(SimpleNamespace(machine=backend.machine), None, backend.apply, None, actions),
    )


@in_virtual_time
async def test_only_the_last_step_of_the_countdown_is_an_action():
    backend, actions, level = below_level()
    await backend.apply(KVSet(HOLD_KEY, b"%d" % (HOLD_STEP_S + 1)))
    steps = []
    for _ in range(4):
        await level._count_down({"s2": LEVEL})
        steps.append((remaining_hold_s(backend.machine.store), len(actions.latest(ActionKind.FINALIZE_UPGRADE))))
        await asyncio.sleep(HOLD_STEP_S + 1)
    assert steps == [(HOLD_STEP_S + 1, 0), (1, 0), (1, 0), (0, 1)]


async def test_a_new_cluster_tries_once_to_raise_its_level_ahead_of_the_next_check(monkeypatch):
    backend, _, level = below_level()
    await backend.apply(KVSet(KEY, b"%d" % OLDEST_LEVEL))
    attempts = []

    async def query_levels():
        attempts.append(level.is_raise_due)
        raise Unreachable

    monkeypatch.setattr(level, "_query_levels", query_levels)
    await level.try_raise()
    assert (attempts, level.is_raise_due) == ([True], False)
    assert not FeatureLevel(SimpleNamespace(machine=LocalBackend().machine), None, None, None, None).is_raise_due
