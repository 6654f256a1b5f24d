"""Receive windows grow for a distant peer, within the memory budget."""

import asyncio

import h2.events
import pytest

from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from proxy.http.h2.streams import Window
from proxy.http.h2.window_growth import GROWTH_RTT_S_MIN, STREAM_WINDOW_BYTES_MAX
from proxy.net.memory_budget import MIN_WINDOW_BYTES, ProcessMemory
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import Setting, setting

ROUND_TRIP_S = 26 * GROWTH_RTT_S_MIN


async def upload(s: Setting, stream_id: int, round_trips: int, *, app_reads: bool) -> int:
    """Send a full window in each round trip; return the largest."""
    largest = 0
    for _ in range(round_trips):
        window = s.client.conn.local_flow_control_window(stream_id)
        largest = max(largest, window)
        for at in range(0, window, 16384):
            s.client.conn.send_data(stream_id, bytes(min(16384, window - at)))
            s.client.push()
            if app_reads:
                (app,) = s.apps
                for event in app.of(h2.events.DataReceived):
                    app.conn.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                app.events.clear()
                app.push()
    return largest


@pytest.mark.parametrize(
    ("limit", "app_reads", "largest"),
    [
        (1 << 30, True, STREAM_WINDOW_BYTES_MAX),
        (1 << 23, True, (1 << 21) + MIN_WINDOW_BYTES),
        (1 << 30, False, STREAM_WINDOW_BYTES),
    ],
)
@in_virtual_time
async def test_the_window_of_a_distant_client_grows_while_the_app_keeps_up(
    limit: int, app_reads: bool, largest: int
) -> None:
    async with setting() as s:
        memory = s.side.memory
        ProcessMemory(limit).share([memory])
        await asyncio.sleep(ROUND_TRIP_S)  # the client's distance: it acknowledges our SETTINGS this late
        stream_id = s.request(end=False)
        await s.step()
        assert largest // 2 < await upload(s, stream_id, 9, app_reads=app_reads) <= largest
        assert s.client.conn.local_flow_control_window(stream_id) <= MIN_WINDOW_BYTES + memory.granted
        s.client.conn.reset_stream(stream_id)
        await s.step()
        assert memory.granted == 0


@in_virtual_time
async def test_credit_is_returned_when_the_connection_is_lost() -> None:
    async with setting() as s:
        memory = s.side.memory
        stream_id = s.request(end=False)
        await s.step()
        await upload(s, stream_id, 2, app_reads=True)
        assert memory.granted == STREAM_WINDOW_BYTES - MIN_WINDOW_BYTES
        s.client.peer.abort()
        assert memory.granted == 0


@in_virtual_time
async def test_without_credit_to_spare_a_window_shrinks_but_keeps_moving_and_recovers() -> None:
    async with setting() as s:
        memory = s.side.memory
        hoarded = memory.allowance(0)
        memory.grant(hoarded)
        ProcessMemory(2 * hoarded).share([memory])
        stream_id = s.request(end=False)
        await s.step()
        await upload(s, stream_id, 3, app_reads=True)
        for _ in range(3):
            assert MIN_WINDOW_BYTES // 2 <= await upload(s, stream_id, 1, app_reads=True) <= MIN_WINDOW_BYTES
        memory.grant(-hoarded)
        assert await upload(s, stream_id, 3, app_reads=True) >= STREAM_WINDOW_BYTES // 2


def test_a_window_returns_to_its_size_however_often_it_grows() -> None:
    window = Window(1000)
    for _ in range(10):
        window.grow(4000)
        assert window.size == 5000
        window.shrink(4000)
    for _ in range(50):
        window.consume(100)
        window.replenish(100)
    assert 500 < window.size <= 1000
