"""The cases of :mod:`benchmarks.proxy.bad_instances` in which all instances work, but some are slower or smaller."""

import asyncio
import math
import random
import statistics
import time
from collections.abc import Sequence

import aiohttp

from benchmarks.proxy.bad_instances_paths import Direct

MEASURE_S = 40
TIMEOUT_S = 4
SLOW_S = 0.25
COLD_S = 8


async def latencies(path: Direct, rate: float, work_s: Sequence[float], timeout_s: float = TIMEOUT_S) -> list[float]:
    """Send a POST for each item of ``work_s``, at a fixed rate. The latency of a failed call is infinite."""

    async def latency_s(number: int) -> float:
        await asyncio.sleep(number / rate)
        started = time.monotonic()
        url = f"http://127.0.0.1:{path.port()}/{work_s[number]}"
        try:
            async with asyncio.timeout(timeout_s), path.lab.http.post(url) as response:
                return time.monotonic() - started if await response.text() == "ok" else math.inf
        except aiohttp.ClientError, TimeoutError:
            return math.inf

    return await asyncio.gather(*map(latency_s, range(len(work_s))))


async def slower_than(limit_s: float, path: Direct, rate: int, work_s: float) -> float:
    """Return the fraction of the calls that fail or take longer than the limit."""
    results = await latencies(path, rate, [work_s] * rate * MEASURE_S)
    return sum(result > limit_s for result in results) / len(results)


def set_workers(path: Direct, *counts: int) -> None:
    for app, count in zip(path.apps, counts, strict=True):
        app.workers = asyncio.Semaphore(count)
        app.queues = True


async def becomes_slow(path: Direct) -> float:
    """One of two becomes 8 times slower, and the other has room: failed calls"""
    set_workers(path, 4, 4)
    await latencies(path, 16, [0.1] * 160)
    path.apps[0].slowdown = 8
    return await slower_than(TIMEOUT_S, path, 16, 0.1)


async def two_sizes(path: Direct) -> float:
    """Two instances, with 2 and 8 workers: failed calls"""
    set_workers(path, 2, 8)
    return await slower_than(TIMEOUT_S, path, 30, 0.2)


async def three_sizes(path: Direct) -> float:
    """Three, with 2, 2 and 8 workers: failed calls"""
    set_workers(path, 2, 2, 8)
    return await slower_than(TIMEOUT_S, path, 42, 0.2)


async def one_slow(path: Direct) -> float:
    """One of two takes 1 s instead of 50 ms: slow calls"""
    path.apps[0].slowdown = 20
    return await slower_than(SLOW_S, path, 20, 0.05)


async def two_slow(path: Direct) -> float:
    """Two of four do: slow calls"""
    path.apps[1].slowdown = 20
    return await one_slow(path)


async def pauses(path: Direct) -> float:
    """Two instances that pause for 1 s in every 5 s: slow calls"""

    async def pause_in_turn() -> None:
        while True:
            for app in path.apps:
                app.paused_until = time.monotonic() + 1
                await asyncio.sleep(2.5)

    pausing = asyncio.create_task(pause_in_turn())
    try:
        return await slower_than(SLOW_S, path, 20, 0.02)
    finally:
        pausing.cancel()


async def cold_deploy(path: Direct) -> float:
    """A rolling deploy of two that are ten times slower for their first 8 s: slow calls"""
    calls = asyncio.create_task(slower_than(SLOW_S, path, 20, 0.05))
    for old in list(path.apps):
        app = await path.add()
        app.slowdown = 10
        await asyncio.sleep(COLD_S)
        app.slowdown = 1
        await path.remove(old)
    if calls.done():
        raise SystemExit("the calls ended before the deploy; use a less busy machine")
    return await calls


async def expensive(path: Direct) -> float:
    """Three single workers, and 5% of the calls take 1.2 s instead of 40 ms: median"""
    set_workers(path, 1, 1, 1)
    work_s = random.Random(0).choices((0.04, 1.2), (95, 5), k=22 * MEASURE_S)
    return statistics.median(await latencies(path, 22, work_s, timeout_s=20))
