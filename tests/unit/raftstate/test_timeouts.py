"""Timeouts that share timers."""

import asyncio
import random

from raftstate.timeouts import TICK_S, Timeouts
from tests.support.timing.virtual_time import in_virtual_time


@in_virtual_time
async def test_only_the_last_timeout_of_a_key_expires_and_at_most_a_tick_late():
    loop, rng = asyncio.get_running_loop(), random.Random(1)
    timeouts, due, delays = Timeouts(loop), {}, []
    for _ in range(300):
        key, timeout_s = rng.randrange(30), rng.uniform(0, 5 * TICK_S)
        due[key] = loop.time() + timeout_s
        timeouts.start(key, timeout_s, lambda key: delays.append(loop.time() - due.pop(key, float("inf"))))
        timeouts.cancel(cancelled := rng.randrange(60))
        due.pop(cancelled, None)
        await asyncio.sleep(rng.uniform(0, TICK_S / 3))
    await asyncio.sleep(1)
    assert (due, len(timeouts)) == ({}, 0)
    assert 0 <= min(delays) < max(delays) <= TICK_S


@in_virtual_time
async def test_an_expiring_timeout_may_cancel_another_of_its_tick():
    timeouts, expired = Timeouts(asyncio.get_running_loop()), []
    timeouts.start("a", 1, lambda _: timeouts.cancel("b"))
    timeouts.start("b", 1, expired.append)
    timeouts.start("c", 1, expired.append)
    await asyncio.sleep(2)
    assert expired == ["c"]


@in_virtual_time
async def test_calls_that_follow_each_other_share_a_timer_and_leave_little():
    loop = asyncio.get_running_loop()
    timeouts, expired, timers = Timeouts(loop), [], set()
    timeouts.start("long", 100, expired.append)
    for call in range(200):
        timeouts.start(call, 10, expired.append)
        timers.add(timeouts._timer)
        await asyncio.sleep(TICK_S)
        timeouts.cancel(call)
    assert len(timers) < 10
    assert len(timeouts._order) < 40
    await asyncio.sleep(100)
    assert expired == ["long"]
