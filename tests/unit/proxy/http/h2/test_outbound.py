"""Outbound HTTP/2, in memory: retries, buffering, and invalid input from either end."""

import asyncio

import h2.connection
import h2.events
import pytest
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.errors import StreamRefused
from proxy.http.h2.frames import PREFACE
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.mux.frames import DENIED, DRAINING
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import Sink, frames
from tests.unit.proxy.http.h2.support_outbound import Aim, Links, setting

GRPC = (("content-type", "application/grpc"), ("te", "trailers"))


@in_virtual_time
async def test_the_plan_is_applied_to_request_and_response() -> None:
    async with setting(aim=Aim()) as s:
        await s.request(("x-forwarded-client-cert", "forged"))
        seen = s.fleet.ends["a"].of(h2.events.RequestReceived)[0].headers
        assert dict(seen)[":path"] == "/to/a"
        assert dict(seen)["x-asked"] == "1"
        assert "forged" not in dict(seen).values()
        await s.answer("a")
        assert dict(s.client.of(h2.events.ResponseReceived)[0].headers) == {":status": "200", "x-answered": "1"}
        assert s.fleet.statuses == [("a", 200)]


@in_virtual_time
async def test_an_unprocessed_request_is_replayed_on_another_instance() -> None:
    async with setting() as s:
        stream_id = await s.request(end=False)
        s.client.conn.send_data(stream_id, b"one")
        await s.step()
        end = s.fleet.ends["a"]
        end.conn.reset_stream(1, ErrorCodes.REFUSED_STREAM)
        await s.step()
        s.client.conn.send_data(stream_id, b"two")
        s.client.conn.send_headers(stream_id, [("x-end", "1")], end_stream=True)
        await s.step()
        other = s.fleet.ends["b"]
        assert b"".join(event.data for event in other.of(h2.events.DataReceived)) == b"onetwo"
        assert dict(other.of(h2.events.TrailersReceived)[0].headers) == {"x-end": "1"}
        await s.answer("b")
        assert s.statuses() == ["200"]
        assert s.fleet.retries._bucket.tokens >= 100, "it cost nobody anything"


@in_virtual_time
async def test_a_request_excluded_by_goaway_is_not_lost_and_others_continue() -> None:
    async with setting() as s:
        await s.request()
        await s.request()
        s.fleet.ends["a"].peer.write(GoAwayFrame(stream_id=0, last_stream_id=1, error_code=0).serialize())
        await s.step()
        assert len(s.fleet.ends["b"].of(h2.events.RequestReceived)) == 1
        await s.answer("b")
        await s.answer("a", stream_id=1)
        assert s.statuses() == ["200", "200"]
        assert s.fleet.ends["a"].ended, "the link ended with its last stream"


@in_virtual_time
async def test_a_request_too_large_to_buffer_is_returned_as_unprocessed() -> None:
    async with setting() as s:
        stream_id = await s.request(end=False)
        for _ in range(6):
            s.client.conn.send_data(stream_id, b"x" * 16_000)
            await s.step()
            for event in s.fleet.ends["a"].of(h2.events.DataReceived):
                s.fleet.ends["a"].conn.acknowledge_received_data(event.flow_controlled_length, 1)
            s.fleet.ends["a"].events.clear()
            await s.step()
        s.fleet.ends["a"].conn.reset_stream(1, ErrorCodes.REFUSED_STREAM)
        await s.step()
        (reset,) = s.client.of(h2.events.StreamReset)
        assert reset.error_code == ErrorCodes.REFUSED_STREAM
        assert "b" not in s.fleet.ends


@pytest.mark.parametrize(("method", "again"), [("GET", True), ("POST", False)])
@in_virtual_time
async def test_a_request_that_an_app_may_have_seen_is_retried_if_idempotent(method: str, again: bool) -> None:
    async with setting() as s:
        await s.request(method=method)
        s.fleet.ends["a"].peer.abort(ConnectionResetError("gone"))
        await s.step()
        if again:
            await s.answer("b")
        assert s.statuses() == (["200"] if again else ["502"])
        assert ("b" in s.fleet.ends) is again


@in_virtual_time
async def test_a_route_can_retry_on_resets_statuses_and_grpc_statuses() -> None:
    async with setting(aim=Aim(retry_resets=True)) as s:
        await s.request()
        s.fleet.ends["a"].conn.reset_stream(1, ErrorCodes.INTERNAL_ERROR)
        await s.step()
        await s.answer("b")
        assert s.statuses() == ["200"]
    async with setting(aim=Aim(retry_statuses=frozenset((503,)))) as s:
        await s.request()
        await s.answer("a", "503")
        await s.answer("b", "503")
        await s.answer("a", "503")  # all were tried, so the first once more; that was the last attempt
        assert s.statuses() == ["503"]
        assert s.fleet.retried == 2
    async with setting(aim=Aim(retry_grpc=frozenset((b"14",)))) as s:
        await s.request(*GRPC)
        s.fleet.ends["a"].conn.send_headers(1, [(":status", "200"), ("grpc-status", "14")], end_stream=True)
        await s.step()
        await s.answer("b")
        assert s.statuses() == ["200"]
        assert s.fleet.statuses == [("a", 503), ("b", 200)]


@in_virtual_time
async def test_reset_codes_are_propagated_both_ways() -> None:
    async with setting() as s:
        await s.request()
        s.fleet.ends["a"].conn.reset_stream(1, ErrorCodes.ENHANCE_YOUR_CALM)
        await s.step()
        assert s.client.of(h2.events.StreamReset)[0].error_code == ErrorCodes.ENHANCE_YOUR_CALM
        second = await s.request()
        s.client.conn.reset_stream(second, ErrorCodes.INTERNAL_ERROR)
        await s.step()
        assert s.fleet.ends["a"].of(h2.events.StreamReset)[-1].error_code == ErrorCodes.INTERNAL_ERROR
        assert s.side.in_flight == 0


@in_virtual_time
async def test_losing_a_link_mid_response_ends_a_grpc_call_with_a_status() -> None:
    async with setting() as s:
        for extra in (GRPC, ()):
            await s.request(*extra, end=False)
            end = s.fleet.ends["a"]
            end.conn.send_headers(1, [(":status", "200")])
            end.conn.send_data(1, b"part")
            await s.step()
            end.peer.abort(ConnectionResetError("gone"))
            await s.step()
        assert dict(s.client.of(h2.events.TrailersReceived)[0].headers)["grpc-status"] == "14"
        (reset,) = s.client.of(h2.events.StreamReset)
        assert (reset.stream_id, reset.error_code) == (3, ErrorCodes.INTERNAL_ERROR)


@in_virtual_time
async def test_a_complete_response_is_delivered_after_its_link_is_lost() -> None:
    async with setting() as s:
        s.client.conn.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        stream_id = await s.request()
        end = s.fleet.ends["a"]
        end.conn.send_headers(1, [(":status", "200")])
        end.conn.send_data(1, b"all of it", end_stream=True)
        await s.step()
        end.peer.write_eof()
        await s.step()
        s.client.conn.increment_flow_control_window(100, stream_id)
        await s.step()
        assert s.client.of(h2.events.DataReceived)[0].data == b"all of it"
        assert s.client.of(h2.events.StreamEnded)


@in_virtual_time
async def test_unreachable_and_refusing_instances_are_skipped() -> None:
    async with setting("abc") as s:
        s.fleet.down.add("a")
        await s.request()
        assert s.fleet.failures == [("a", "a is down")]
        s.fleet.ends["b"].peer.abort(StreamRefused(DRAINING, "draining"))
        await s.step()
        await s.answer("c")
        assert s.statuses() == ["200"]
        await s.request()
        s.fleet.ends["b"].peer.abort(StreamRefused(DENIED, "denied"))
        await s.step()
        assert s.statuses() == ["200", "403"]


@in_virtual_time
async def test_an_only_instance_is_dialed_again_if_its_sidecar_is_restarting() -> None:
    async with setting("a") as s:
        await s.request()
        s.fleet.ends["a"].peer.abort(StreamRefused(DRAINING, "draining"))
        await s.step()
        await s.answer("a")
        assert s.statuses() == ["200"]


@in_virtual_time
async def test_a_missing_response_and_an_idle_stream_time_out() -> None:
    async with setting("a", response_timeout_s=0.02) as s:
        await s.request()
        async with asyncio.timeout(5):
            while not s.statuses():
                await asyncio.sleep(0.01)
                await s.step()
        assert s.statuses() == ["504"]
        assert s.fleet.ends["a"].of(h2.events.StreamReset)
    async with setting("ab", aim=Aim(request_timeout_s=0.15)) as s:
        stream_id = await s.request(*GRPC, end=False)
        loop = asyncio.get_running_loop()
        began = loop.time()
        while loop.time() < began + 0.3:  # the request is still under way
            s.client.conn.send_data(stream_id, b"x")
            await s.step()
            await asyncio.sleep(0.02)
        assert s.statuses() == []
        s.client.conn.end_stream(stream_id)
        await s.step()
        s.fleet.ends["a"].conn.send_headers(1, [(":status", "200")])
        async with asyncio.timeout(5):
            while not s.client.of(h2.events.TrailersReceived):  # and the response never ends
                s.fleet.ends["a"].conn.send_data(1, b"x")
                await s.step()
                await asyncio.sleep(0.01)
        assert dict(s.client.of(h2.events.TrailersReceived)[0].headers)["grpc-status"] == "4"
        assert list(s.fleet.ends) == ["a"]
    async with setting("a", aim=Aim(idle_timeout_s=1.0)) as s:
        await s.request(*GRPC, end=False)
        end = s.fleet.ends["a"]
        end.conn.send_headers(1, [(":status", "200")])
        began = asyncio.get_running_loop().time()
        while asyncio.get_running_loop().time() < began + 1.3:  # it speaks, so it lives
            end.conn.send_data(1, b"x")
            await s.step()
            await asyncio.sleep(0.02)
        assert not s.client.of(h2.events.TrailersReceived)
        async with asyncio.timeout(5):
            while not s.client.of(h2.events.TrailersReceived):
                await asyncio.sleep(0.01)
                await s.step()
        assert dict(s.client.of(h2.events.TrailersReceived)[0].headers)["grpc-status"] == "4"


@in_virtual_time
async def test_the_request_timeout_includes_connection_time(monkeypatch: pytest.MonkeyPatch) -> None:
    made = asyncio.Event()
    connect = Links.connect

    async def slowly(links: Links, instance: object) -> Http2UpstreamConnection:
        await made.wait()
        return await connect(links, instance)

    monkeypatch.setattr(Links, "connect", slowly)
    async with setting("a", aim=Aim(request_timeout_s=0.05)) as s:
        await s.request()
        async with asyncio.timeout(5):
            while not s.statuses():
                await asyncio.sleep(0.01)
                await s.step()
        assert s.statuses() == ["504"]
        assert s.fleet.silences == [], "nobody is to blame yet"
        made.set()
        await s.step()


@in_virtual_time
async def test_bytes_are_acknowledged_only_after_they_are_forwarded() -> None:
    async with setting("a") as s:
        stream_id = await s.request(end=False)
        sent = 0
        for _ in range(200):
            room = min(s.client.conn.local_flow_control_window(stream_id), 16_384)
            if not room:
                break
            s.client.conn.send_data(stream_id, b"x" * room)
            sent += room
            await s.step()
        assert sent <= 128 * 1024 + 65_535, "a window of the filter, and what the instance took without asking"
        await s.answer("a", stream_id=1)
        assert s.statuses() == ["200"]


@in_virtual_time
async def test_draining_ends_with_the_last_stream_and_reports_unprocessed_streams() -> None:
    async with setting("a") as s:
        await s.request()
        s.side.drain()
        late = await s.request()
        assert s.client.of(h2.events.StreamReset)[0].stream_id == late
        assert s.client.of(h2.events.StreamReset)[0].error_code == ErrorCodes.REFUSED_STREAM
        await s.answer("a")
        assert s.statuses() == ["200"]
        assert s.done
        assert s.client.of(h2.events.ConnectionTerminated)[-1].last_stream_id == late


async def fuzz(pieces: list[tuple[bool, bytes]]) -> None:
    async with setting("ab", far=Sink) as s:
        s.client.peer.write(PREFACE + bytes.fromhex("000000040000000000"))
        # HEADERS: POST http / of "db", no end of stream
        s.client.peer.write(bytes.fromhex("00000701040000000183868441026462"))
        for _ in range(3):
            await asyncio.sleep(0)
        assert s.side.in_flight == len(s.fleet.ends) == 1
        for far, piece in pieces:
            ends = list(s.fleet.ends.values())
            (ends[0] if far and ends else s.client).peer.write(piece)
            await asyncio.sleep(0)
        s.client.peer.write_eof()
        assert s.done
        for _ in range(3):
            await asyncio.sleep(0)  # a connection that was being made is made, for nobody


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.one_of(frames, st.binary(max_size=60))), max_size=14))
def test_arbitrary_frames_from_either_side_are_handled_cleanly(pieces: list[tuple[bool, bytes]]) -> None:
    """No frames make the filter raise, hang, or keep a lease once the client has gone."""
    asyncio.run(fuzz(pieces))
