"""Large writes take turns, and give their part of the window back however they end."""

import asyncio
from contextlib import suppress

import pytest

from node.backend.fairness.large_writes import SMALL_BYTES_MAX, WINDOW_BYTES, LargeWrites
from node.backend.fairness.scheduler import WAIT_S_MAX, scheduler
from node.backend.fairness.usage import Party
from node.errors import Throttled
from tests.support.timing.virtual_time import in_virtual_time, loop_clock

GREEDY = Party("n1", "t1", "KVSet")
OTHER = Party("n2", "t1", "KVSet")
HALF = WINDOW_BYTES // 2


async def write(writes: LargeWrites, party: Party, size: int, takes_s: float = 1) -> float:
    """Return for how long the write has waited."""
    queued_at = loop_clock().now
    async with writes.turn(party, size):
        waited_s = loop_clock().now - queued_at
        await asyncio.sleep(takes_s)
    return waited_s


async def waits_of_halves(writes: LargeWrites) -> list[float]:
    return await asyncio.gather(*(write(writes, GREEDY, HALF) for _ in range(5)))


@in_virtual_time
async def test_only_large_writes_wait_for_the_window() -> None:
    writes = LargeWrites()
    assert await asyncio.gather(waits_of_halves(writes), write(writes, GREEDY, SMALL_BYTES_MAX)) == [
        [0, 0, 1, 1, 2],
        0,
    ]
    sizes = (4 * WINDOW_BYTES, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1)
    assert await asyncio.gather(*(write(writes, GREEDY, size) for size in sizes)) == [0, 0, 1]


@in_virtual_time
async def test_callers_share_the_window_by_bytes() -> None:
    writes = LargeWrites()
    greedy = [write(writes, GREEDY, WINDOW_BYTES) for _ in range(6)]
    other = [write(writes, OTHER, WINDOW_BYTES // 8) for _ in range(7)]
    assert max((await asyncio.gather(*greedy, *other))[6:]) <= 2


@pytest.mark.parametrize("cancelled_after_s", [0.5, 1.5], ids=["while it waits", "while it is applied"])
@in_virtual_time
async def test_a_cancelled_write_leaves_the_window_as_it_was(cancelled_after_s: float) -> None:
    writes = LargeWrites()
    first = asyncio.create_task(write(writes, OTHER, WINDOW_BYTES))
    await asyncio.sleep(0)
    with suppress(TimeoutError):
        async with asyncio.timeout(cancelled_after_s):
            await write(writes, GREEDY, WINDOW_BYTES)
    await first
    assert await waits_of_halves(writes) == [0, 0, 1, 1, 2]
    assert len(writes) == 0


@in_virtual_time
async def test_a_write_that_waits_too_long_is_rejected_and_the_next_ones_are_not() -> None:
    writes = LargeWrites()
    stuck = asyncio.create_task(write(writes, OTHER, WINDOW_BYTES, takes_s=2 * WAIT_S_MAX))
    await asyncio.sleep(0)
    with pytest.raises(Throttled):
        await write(writes, GREEDY, HALF)
    assert scheduler().ledger.recent()[GREEDY].rejected == 1
    await stuck
    assert await waits_of_halves(writes) == [0, 0, 1, 1, 2]
