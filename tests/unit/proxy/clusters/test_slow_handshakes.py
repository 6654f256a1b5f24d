"""Which of a pool's handshakes count towards the two slow ones that show a busy host."""

import asyncio
from unittest import mock

from proxy.clusters.session_group import SessionGroup
from proxy.clusters.session_pool import SessionPool
from proxy.mux.session import MuxSession
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import Endpoint, key_of
from tests.support.timing.virtual_time import in_virtual_time

KEY = key_of(Endpoint("node", "10.0.0.1", 21000, "api", "api-1"))
FIRST, EXTRA, REPLACEMENT = "first", "extra", "replacement"
FAST_S, SLOW_S = 0.1, 1.1
CASES = [
    ([(FIRST, SLOW_S), (EXTRA, SLOW_S)], True),
    ([(REPLACEMENT, FAST_S), (EXTRA, SLOW_S)], True),
    ([(EXTRA, SLOW_S), (EXTRA, SLOW_S)], False),
    ([(REPLACEMENT, SLOW_S), (EXTRA, SLOW_S)], False),
    ([(EXTRA, SLOW_S), (REPLACEMENT, SLOW_S)], False),
    ([(EXTRA, SLOW_S), (REPLACEMENT, FAST_S), (EXTRA, SLOW_S)], True),
    ([(EXTRA, FAST_S), (REPLACEMENT, SLOW_S), (REPLACEMENT, SLOW_S)], True),
]
"""Handshakes with their durations, and whether an extra one may follow."""


async def may_spread_after(handshakes: list[tuple[str, float]]) -> bool:
    pool = SessionPool(Metrics(), Tasks("dials"))
    peer = pool._group(KEY)
    durations_s = iter(took_s for _, took_s in handshakes)

    async def dial_at(*arguments: object, **options: object) -> MuxSession:
        return await asyncio.sleep(next(durations_s), mock.Mock(MuxSession, closed=False))

    with mock.patch.object(pool, "_dial_at", dial_at), mock.patch.object(SessionGroup, "round_trip_s", 0.04):
        for kind, _ in handshakes:
            peer.sessions = {} if kind == FIRST else {mock.Mock(): None}
            if kind == EXTRA:
                assert peer.policy.host.try_start()
                await pool._dial_extra(KEY, peer)
            else:
                await pool._dial_session(KEY, timeout_s=5)
    pool.poller.close()
    return peer.policy.host.try_start()


@in_virtual_time
async def test_a_replacement_can_be_one_of_the_two() -> None:
    assert [(handshakes, await may_spread_after(handshakes)) for handshakes, _ in CASES] == CASES
