"""A server reports its stalls and the elections that it saw, and forgets them once it has recovered."""

import asyncio
from unittest.mock import Mock

import pytest

from node.backend.protocol.load_rpcs import HISTORY_S, GetLoad
from node.server.duties.load_monitor import TICK_S, LoadMonitor
from tests.support.timing.virtual_time import in_virtual_time, loop_clock


@in_virtual_time
async def test_only_what_happened_after_the_start_and_recently_counts() -> None:
    replica = Mock()
    monitor = LoadMonitor("s1", replica, Mock(), Mock())
    job = asyncio.create_task(monitor.run())

    def elect(leader: str | None, term: int) -> None:
        replica.status.return_value.term = term
        replica.on_leader.call_args.args[0](leader)

    async def figures_after_stall(stall_s: float) -> tuple[int, int, float]:
        await asyncio.sleep(TICK_S)
        loop_clock().sleep(stall_s)
        await asyncio.sleep(2 * TICK_S)
        (load,) = (await monitor.report(GetLoad(5, local=True))).servers
        return load.leader_changes, load.stalls, load.stalled_seconds

    assert await figures_after_stall(5) == (0, 0, 0)
    for leader, term in (("s1", 1), (None, 1), ("s1", 1), (None, 2), ("s2", 3)):
        elect(leader, term)
    assert await figures_after_stall(0.3) == (1, 0, 0)
    assert await figures_after_stall(5) == (1, 1, pytest.approx(5, abs=TICK_S))
    assert job.cancel()
    await asyncio.sleep(HISTORY_S)
    assert await figures_after_stall(0) == (0, 0, 0)
