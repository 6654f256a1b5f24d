"""Waiting for a condition on a replica's state."""

import asyncio

import pytest

from raftstate.errors import NoQuorum
from raftstate.replica.conditions import Conditions


async def wait_through_a_brief_leader(conditions: Conditions, leaders: list[str], timeout_s: float) -> asyncio.Task:
    """Start waiting for a leader, which is then known and lost again before the task runs."""
    waiting = asyncio.create_task(conditions.until(lambda: bool(leaders), timeout_s))
    await asyncio.sleep(0)
    leaders.append("server-3")
    conditions.check()
    leaders.clear()
    conditions.check()
    await asyncio.sleep(0)
    return waiting


async def test_a_wait_ends_only_while_its_condition_holds() -> None:
    conditions, leaders = Conditions(), []
    waiting = await wait_through_a_brief_leader(conditions, leaders, timeout_s=60)
    assert not waiting.done()
    leaders.append("server-2")
    conditions.check()
    await waiting


async def test_a_condition_that_held_only_briefly_times_out() -> None:
    waiting = await wait_through_a_brief_leader(Conditions(), [], timeout_s=0.05)
    with pytest.raises(NoQuorum):
        await waiting
