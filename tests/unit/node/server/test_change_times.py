"""A server remembers a limited number of times, and never overstates the age of a change."""

import asyncio
from types import SimpleNamespace

from node.server.enforcement.change_times import TIMES_MAX, ChangeTimes
from raftstate.replica.watch import Watches
from tests.support.timing.virtual_time import in_virtual_time


@in_virtual_time
async def test_only_the_latest_times_are_kept() -> None:
    store = SimpleNamespace(index=0, recent=object())
    times = ChangeTimes(lambda: store, Watches())
    for store.index in range(1, 2 * TIMES_MAX + 1):
        assert times.age_s(store.index) == 0
        await asyncio.sleep(2)

    assert round(times.age_s(store.index)) == 2
    assert round(times.age_s(TIMES_MAX + 1)) == 2 * TIMES_MAX
    assert round(times.age_s(1)) == 2 * TIMES_MAX
