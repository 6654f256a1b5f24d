"""``lictor drain`` sees the open calls of all of a proxy's processes, or learns that it cannot."""

import asyncio
from unittest.mock import Mock

import pytest

from node.agent.streams.open_calls import CallCounter
from raftstate.model.proxy.draining import DEFAULT_DRAIN_S, OpenCalls, drain_time_s
from tests.support.timing.virtual_time import in_virtual_time

OLD = OpenCalls({"web": 1}, {"web": 2, "cart": 1}, activity=10)
NEW = OpenCalls({"web": 4, "cart": 1}, {"web": 8}, activity=5)
IDLE = OpenCalls({"web": 0}, {"web": 0})


async def count(counter: CallCounter, processes: int, *responses: tuple[str, str, OpenCalls]) -> OpenCalls | None:
    feeds = [Mock() for _ in range(processes)]
    counting = asyncio.create_task(counter.count("api", feeds))
    await asyncio.sleep(0)
    assert all(feed.request_count.called for feed in feeds)
    for response in responses:
        counter.record(*response)
    return await counting


@in_virtual_time
async def test_the_calls_of_all_processes_add_up_and_fall_to_zero() -> None:
    counter = CallCounter()
    total = await count(counter, 3, ("api", "1", OLD), ("api", "2", NEW), ("api", "3", IDLE))
    assert total == OpenCalls({"web": 5, "cart": 1}, {"web": 10, "cart": 1}, activity=15)
    assert total.count == 17
    assert await count(counter, 1, ("api", "3", IDLE)) == OpenCalls()


@pytest.mark.parametrize("other", [("api", "1", IDLE), ("db", "2", IDLE)], ids=["a repetition", "another proxy"])
@in_virtual_time
async def test_nothing_stands_in_for_a_silent_process(other: tuple[str, str, OpenCalls]) -> None:
    assert await count(CallCounter(), 2, ("api", "1", IDLE), other) is None


def test_the_drain_time_can_be_set_turned_off_and_removed() -> None:
    entries = ({"DrainTimeout": "1m"}, {"DrainTimeout": "0s"}, {"DrainTimeout": ""}, {}, None)
    assert [drain_time_s(entry) for entry in entries] == [60, 0, *[DEFAULT_DRAIN_S] * 3]
