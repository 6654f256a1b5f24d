"""HTTP/2 data buffered for stalled peers counts against the sidecar's memory budget, and is bounded by it."""

import h2.events
import pytest
from h2.errors import ErrorCodes
from hyperframe.frame import DataFrame, PingFrame, SettingsFrame

from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from proxy.http.h2.exchange import COALESCE_BYTES, Part, ReplayBuffer, add_data
from proxy.net.memory_budget import MemoryBudget
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import Setting, setting


def upload(s: Setting, size: int = STREAM_WINDOW_BYTES) -> int:
    """Begin a request and send so much of its body; the test's app grants no more than 64 KiB of it."""
    stream_id = s.request("/up", end=False)
    for at in range(0, size, 16384):
        s.client.conn.send_data(stream_id, b"x" * min(16384, size - at))
    s.client.push()
    return stream_id


@in_virtual_time
async def test_buffered_memory_is_counted_and_released() -> None:
    async with setting() as s:
        memory = s.side.memory
        first = upload(s)
        await s.step()
        assert STREAM_WINDOW_BYTES - 65535 <= memory.used <= STREAM_WINDOW_BYTES - 65535 + 1024
        (app,) = s.apps
        (seen,) = app.of(h2.events.RequestReceived)
        app.conn.acknowledge_received_data(65535, seen.stream_id)
        await s.step()
        assert memory.used < 1024, "the app took it"
        s.client.conn.reset_stream(first)
        await s.step()
        assert memory.used == 0
        # The other way: an answer that the client does not take.
        s.client.conn.update_settings({4: 0})
        s.request("/down")
        await s.step()
        stream_id = app.of(h2.events.RequestReceived)[-1].stream_id
        app.conn.send_headers(stream_id, [(":status", "200")])
        app.conn.send_data(stream_id, b"y" * 10_000)
        await s.step()
        assert 10_000 <= memory.used <= 11_000
        s.connection.terminate()
        assert memory.used == 0


@in_virtual_time
async def test_streams_over_the_budget_are_dropped_and_new_ones_refused_while_memory_is_low() -> None:
    async with setting() as s:
        memory = s.side.manager.memory = MemoryBudget(300_000)
        ids = [upload(s) for _ in range(12)]
        await s.step()
        assert memory.used <= 300_000
        codes = {each.stream_id: each.error_code for each in s.client.of(h2.events.StreamReset)}
        assert set(codes.values()) == {ErrorCodes.REFUSED_STREAM}
        assert set(codes) < set(ids), "some have room"
        s.connection.terminate()
        assert memory.used == 0


@in_virtual_time
async def test_only_the_stream_whose_initial_window_exceeds_the_budget_is_dropped() -> None:
    async with setting() as s:
        memory = s.side.manager.memory = MemoryBudget(200_000)
        first, second, third = (s.request("/up", end=False) for _ in range(3))
        await s.step()
        for stream_id in (first, second, third):
            for _ in range(STREAM_WINDOW_BYTES // 16384):
                s.client.conn.send_data(stream_id, b"x" * 16384)
            s.client.push()
        await s.step()
        (reset,) = s.client.of(h2.events.StreamReset)
        assert (reset.stream_id, reset.error_code) == (third, ErrorCodes.ENHANCE_YOUR_CALM)
        assert memory.overruns == 1
        assert 0 < memory.used <= 200_000
        assert s.apps[0].of(h2.events.StreamReset)


@in_virtual_time
async def test_large_heads_count_against_the_budget() -> None:
    async with setting() as s:
        for _ in range(4):
            s.request("/a", ("x-large", "h" * 10_000))
        await s.step()
        assert 40_000 < s.side.memory.used < 42_000
        for each in s.apps[0].of(h2.events.RequestReceived):
            s.apps[0].conn.send_headers(each.stream_id, [(":status", "204")], end_stream=True)
        await s.step()
        assert s.side.memory.used == 0


@pytest.mark.parametrize("size", [0, 1])
@in_virtual_time
async def test_many_small_frames_are_coalesced_into_few_objects(size: int) -> None:
    async with setting() as s:
        stream_id = upload(s, 65535)
        await s.step()  # the app's window is used up
        frame = DataFrame(stream_id)
        frame.data = b"x" * size
        s.client.peer.write(frame.serialize() * 20_000)
        (exchange,) = s.connection._exchanges.values()
        assert sum(len(part.data) for part in exchange.to_server) == 20_000 * size
        assert len(exchange.to_server) <= 1 + 2 * 20_000 * size // COALESCE_BYTES
        assert exchange.replay is not None
        assert len(exchange.replay.parts) <= 8


def test_coalescing_preserves_bytes_window_and_end_of_stream() -> None:
    parts: list[Part] = []
    for n in range(5):
        add_data(parts, b"%d" % n, 3, end=False)
    add_data(parts, b"", 2, end=True)
    (part,) = parts
    assert (bytes(part.data), part.flow_bytes, part.end) == (b"01234", 17, True)
    add_data(parts, b"next", 4, end=False)
    assert len(parts) == 2, "nothing is put behind an end"
    replay = ReplayBuffer(1000)
    for n in range(5):
        replay.add(b"%d" % n, end=n == 4)
    waiting: list[Part] = []
    replay.rewind(waiting)
    assert [(bytes(each.data), each.end) for each in waiting] == [(b"01234", True)]
    assert replay.size == 0


@in_virtual_time
async def test_an_app_that_provokes_replies_but_never_reads_is_disconnected() -> None:
    for frame in (PingFrame(0, b"12345678"), SettingsFrame(0)):
        async with setting() as s:
            s.request()
            await s.step()
            (app,) = s.apps
            app.peer.pause_reading()  # its socket takes no more
            app.peer.write(frame.serialize() * 900)
            assert not app.aborted
            app.peer.write(frame.serialize() * 200)
            assert app.aborted
            await s.step()
            assert dict(s.client.of(h2.events.ResponseReceived)[0].headers)[":status"] == "502"
