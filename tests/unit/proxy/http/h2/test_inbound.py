"""The inbound HTTP/2 filter, in memory: buffer limits and backpressure with a misbehaving client."""

import asyncio
from typing import Any

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings
import pytest
from hpack import NeverIndexedHeaderTuple
from hyperframe.frame import PingFrame
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy.authz import Decision
from proxy.http.counters import HttpCounters
from proxy.http.h2.frames import PREFACE
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel
from raftstate.model.rows.intention import Permission
from tests.support.http.inbound import Caller, InboundHttp2
from tests.support.promises import eventually
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import ALLOWED, DENIED, WEB, Sink, frames, setting


@in_virtual_time
async def test_a_request_and_its_response() -> None:
    async with setting() as s:
        forged = [
            (name, "forged") for name in ("x-forwarded-client-cert", "x_forwarded_client-cert", "content_length")
        ]
        stream_id = s.request("/a?b", *forged, ("x_other", "1"))
        await s.step()
        (app,) = s.apps
        (seen,) = app.of(h2.events.RequestReceived)
        assert dict(seen.headers)[":path"] == "/a?b"
        assert [field for field in seen.headers if field[0][0] in "xc"] == [
            ("x_other", "1"), ("x-forwarded-client-cert", "By=spiffe://td.consul/ns/default/dc/dc1/svc/db;URI=spiffe://td/ns/default/dc/dc1/svc/web")
        ]  # fmt: skip
        app.conn.send_headers(seen.stream_id, [(":status", "200")])
        app.conn.send_data(seen.stream_id, b"hello")
        app.conn.send_headers(seen.stream_id, [("grpc-status", "0")], end_stream=True)
        await s.step()
        assert s.client.of(h2.events.DataReceived)[0].data == b"hello"
        assert dict(s.client.of(h2.events.TrailersReceived)[0].headers) == {"grpc-status": "0"}
        assert s.client.of(h2.events.StreamEnded)[0].stream_id == stream_id
        assert s.counters.requests == {("POST", 200, "app"): 1}


@in_virtual_time
async def test_request_trailers_are_forwarded_unless_permissions_applied() -> None:
    decided = Decision(True, None, "test", (Permission("allow"),))
    for decision, passed in ((ALLOWED, True), (decided, False)):
        async with setting(lambda _, decision=decision: decision) as s:
            stream_id = s.request(end=False)
            s.client.conn.send_data(stream_id, b"x")
            s.client.conn.send_headers(stream_id, [("x-debug", "1")], end_stream=True)
            await s.step()
            (app,) = s.apps
            assert bool(app.of(h2.events.TrailersReceived)) is passed
            assert app.of(h2.events.StreamEnded)


@in_virtual_time
async def test_denial_responses_for_grpc_and_plain_http2() -> None:
    async with setting(lambda _: DENIED, linger_s=0.02) as s:
        s.request("/a", ("content-type", "application/grpc+proto"), end=False)
        s.request("/a")
        await s.step()
        grpc, other = s.client.of(h2.events.ResponseReceived)
        assert dict(grpc.headers)["grpc-status"] == "7"
        assert dict(other.headers)[":status"] == "403"
        assert (await s.stopped())[0].error_code == 0
        assert s.apps == []


@in_virtual_time
async def test_bytes_are_acknowledged_only_after_they_are_forwarded() -> None:
    async with setting() as s:
        s.request(end=False)
        await s.step()
        (app,) = s.apps
        sent = 0
        for _ in range(100):
            room = min(s.client.conn.local_flow_control_window(1), 16384)
            if not room:
                break
            s.client.conn.send_data(1, bytes(room))
            sent += room
            await s.step()
        assert s.client.conn.local_flow_control_window(1) == 0
        # The app acknowledged nothing: its window (65,535) has gone on, one window of ours is held.
        assert sum(len(event.data) for event in app.of(h2.events.DataReceived)) == 65535
        assert 128 * 1024 <= sent <= 65535 + 128 * 1024
        # Another stream is not held up by it.
        s.request("/b", end=False)
        s.client.conn.send_data(3, b"x", end_stream=True)
        app.conn.increment_flow_control_window(100_000)  # the connection's; the first stream's stays shut
        await s.step()
        assert app.of(h2.events.DataReceived)[-1].data == b"x"


@in_virtual_time
async def test_a_stalled_client_blocks_only_its_own_responses() -> None:
    async with setting() as s:
        s.request()
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "200")])
        s.connection.receiver.pause_reading()
        held = 0
        while (room := min(app.conn.local_flow_control_window(1), 16384)) > 0:
            app.conn.send_data(1, bytes(room))
            held += room
            await s.step()
        assert held == 128 * 1024, "one window, and no more, is held"
        before = s.client.sent
        s.connection.receiver.resume_reading()
        await s.step()
        assert s.client.sent - before > 60_000


@in_virtual_time
async def test_ping_replies_to_a_client_that_never_reads_are_bounded() -> None:
    async with setting() as s:
        await s.step()
        s.connection.receiver.pause_reading()
        ping = PingFrame(0, b"12345678").serialize() * 100
        for _ in range(100):
            s.client.peer.write(ping)
        assert s.client.aborted
        assert s.done
        assert s.client.sent < 100 * 100 * 17


@in_virtual_time
async def test_a_response_before_the_end_of_the_request_ends_both() -> None:
    async with setting(linger_s=1.0) as s:
        s.request(end=False)
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "413")], end_stream=True)
        await s.step()
        assert dict(s.client.of(h2.events.ResponseReceived)[0].headers)[":status"] == "413"
        assert not s.client.of(h2.events.StreamReset), "curl would lose the answer that it comes with"
        assert (await s.stopped())[0].error_code == 0
        assert app.of(h2.events.StreamReset)


@in_virtual_time
async def test_a_client_may_end_or_reset_a_request_after_an_early_response() -> None:
    async with setting() as s:
        for number in range(250):
            stream_id = s.request(end=False)
            await s.step()
            s.apps[0].conn.send_headers(stream_id, [(":status", "413")], end_stream=True)
            await s.step()
            if number % 5:
                s.client.conn.reset_stream(stream_id, h2.errors.ErrorCodes.CANCEL)
            else:
                s.client.conn.send_data(stream_id, b"the rest", end_stream=True)
        await s.step()
        assert len(s.client.of(h2.events.ResponseReceived)) == 250
        assert not s.client.of(h2.events.StreamReset)
        assert not s.client.aborted, "these are no floods of resets"


@pytest.mark.parametrize("trailers", [False, True])
@in_virtual_time
async def test_a_request_that_ends_after_its_response_is_followed_by_a_frame(trailers: bool) -> None:
    async with setting() as s:
        stream_id = s.request(end=False)
        await s.step()
        s.apps[0].conn.send_headers(stream_id, [(":status", "200")], end_stream=True)
        await s.step()
        assert not s.client.of(h2.events.PingReceived)
        if trailers:
            s.client.conn.send_headers(stream_id, [("x-sum", "1")], end_stream=True)
        else:
            s.client.conn.send_data(stream_id, b"the rest", end_stream=True)
        await s.step()
        assert len(s.client.of(h2.events.PingReceived)) == 1, "curl 7.88 would wait forever"


@in_virtual_time
async def test_an_upload_that_is_abandoned_after_its_response_is_not_reported(caplog) -> None:
    async with setting() as s:
        stream_id = s.request("/a", ("content-length", "100"), end=False)
        await s.step()
        s.apps[0].conn.send_headers(stream_id, [(":status", "401")], end_stream=True)
        await s.step()
        s.client.conn.end_stream(stream_id)
        await s.step()
        assert "malformed" not in caplog.text


@in_virtual_time
async def test_never_indexed_headers_stay_never_indexed_in_both_directions() -> None:
    secret: Any = NeverIndexedHeaderTuple("x-token", "secret")
    async with setting() as s:
        s.request("/a", secret)
        await s.step()
        (app,) = s.apps
        (seen,) = app.of(h2.events.RequestReceived)
        assert [type(field) for field in seen.headers if field[0] == "x-token"] == [NeverIndexedHeaderTuple]
        app.conn.send_headers(seen.stream_id, [(":status", "200"), secret])
        app.conn.send_headers(seen.stream_id, [secret], end_stream=True)
        await s.step()
        for kind in (h2.events.ResponseReceived, h2.events.TrailersReceived):
            (came,) = s.client.of(kind)
            assert [type(field) for field in came.headers if field[0] == "x-token"] == [NeverIndexedHeaderTuple]


@in_virtual_time
async def test_a_local_reply_declares_no_body_if_the_window_has_no_room_for_it() -> None:
    async with setting(lambda _: DENIED) as s:
        s.client.conn.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
        await s.step()
        s.request()
        await s.step()
        (answer,) = s.client.of(h2.events.ResponseReceived)
        assert dict(answer.headers)[":status"] == "403"
        assert "content-length" not in dict(answer.headers)
        assert s.client.of(h2.events.StreamEnded)


@in_virtual_time
async def test_a_response_to_a_request_that_the_app_stopped_ends_the_clients_stream_too() -> None:
    async with setting(linger_s=0.02) as s:
        stream_id = s.request(end=False)
        s.client.conn.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "200")])
        app.conn.send_data(1, b"enough", end_stream=True)
        app.conn.reset_stream(1, 0)
        await s.step()
        assert not s.client.of(h2.events.StreamEnded)
        s.client.conn.increment_flow_control_window(100, stream_id)
        await s.step()
        assert s.client.of(h2.events.DataReceived)[0].data == b"enough"
        (reset,) = await s.stopped()
        assert (reset.stream_id, reset.error_code) == (stream_id, 0)
        assert s.counters.requests == {("POST", 200, "app"): 1}


@in_virtual_time
async def test_a_complete_response_is_kept_even_if_the_app_then_refuses_the_stream() -> None:
    async with setting() as s:
        stream_id = s.request(end=False)
        s.client.conn.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "200")])
        app.conn.send_data(1, b"done", end_stream=True)
        app.conn.reset_stream(1, h2.errors.ErrorCodes.REFUSED_STREAM)
        await s.step()
        s.client.conn.increment_flow_control_window(100, stream_id)
        await s.step()
        assert [each.data for each in s.client.of(h2.events.DataReceived)] == [b"done"]
        assert s.counters.requests == {("POST", 200, "app"): 1}


@in_virtual_time
async def test_the_stream_timeout_runs_from_the_end_of_the_request_to_the_end_of_the_response() -> None:
    loop = asyncio.get_running_loop()
    async with setting(response_timeout_s=0.1) as s:
        grpc = s.request("/p.S/M", ("content-type", "application/grpc"), end=False)
        other = s.request("/a", end=False)
        await s.step()
        (app,) = s.apps
        for stream_id in (grpc, other):
            app.conn.send_headers(stream_id, [(":status", "200")])
        began = loop.time()
        while loop.time() < began + 0.3:  # a client that streams, and an app that answers as it comes
            for stream_id in (grpc, other):
                s.client.conn.send_data(stream_id, b"x")
                app.conn.send_data(stream_id, b"x")
            await s.step()
            await asyncio.sleep(0.01)
        assert not s.client.of(h2.events.StreamReset)
        assert not s.client.of(h2.events.TrailersReceived)
        for stream_id in (grpc, other):
            s.client.conn.end_stream(stream_id)
        began = loop.time()
        while not (s.client.of(h2.events.StreamReset) and s.client.of(h2.events.TrailersReceived)):
            await s.step()
            await asyncio.sleep(0.01)
            assert loop.time() < began + 5
        assert loop.time() > began + 0.05
        (ended,) = s.client.of(h2.events.TrailersReceived)
        assert (ended.stream_id, dict(ended.headers)["grpc-status"]) == (grpc, "4")
        assert [event.stream_id for event in s.client.of(h2.events.StreamReset)] == [other]
        await s.step()
        assert len(app.of(h2.events.StreamReset)) == 2


async def fuzz(pieces: list[bytes]) -> Sink:
    client = Sink()
    done: list[bool] = []
    side = InboundHttp2(HttpOptions(service="db"))

    async def dial(peer: Channel) -> Channel:
        app = Sink()
        app.peer = peer
        return app

    side.serve(client, Caller(WEB, dial, lambda _: ALLOWED, HttpCounters(), on_done=lambda: done.append(True)))
    client.peer.write(PREFACE)
    for piece in pieces:
        client.peer.write(piece)
        await asyncio.sleep(0)
    client.peer.write_eof()
    assert done == [True]
    assert side.memory.used == 0
    await side.close()
    return client


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(st.one_of(frames, st.binary(max_size=60)), max_size=12))
def test_arbitrary_frames_are_handled_cleanly(pieces: list[bytes]) -> None:
    """No frames make the filter raise, hang or keep the connection once the client has gone."""
    asyncio.run(fuzz(pieces))


@in_virtual_time
async def test_the_connections_to_the_app_close_with_the_clients() -> None:
    async with setting() as s:
        s.request()
        await s.step()
        (app,) = s.apps
        s.connection.receiver.write_eof()
        assert s.done
        assert s.client.ended
        assert app.aborted
        assert not s.client.aborted  # it had ended before us


@in_virtual_time
async def test_a_request_that_races_the_drain_goaway_is_served() -> None:
    async with setting() as s:
        await s.step()
        s.request()
        late = s.client.conn.data_to_send()  # on its way when the sidecar is stopped
        s.connection.drain()
        s.client.peer.write(late)
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "200")], end_stream=True)
        await s.step()
        assert s.counters.requests == {("POST", 200, "app"): 1}
        assert s.client.ended


@in_virtual_time
async def test_a_client_that_does_not_acknowledge_a_drain_is_closed_after_a_timeout() -> None:
    async with setting(linger_s=0.02) as s:
        s.connection.drain()
        await eventually(lambda: s.client.ended)


@in_virtual_time
async def test_a_peer_that_closes_in_time_is_not_aborted() -> None:
    async with setting(linger_s=0.02) as s:
        s.connection.drain()
        assert not s.client.ended, "the client may have sent a request meanwhile"
        await s.step()
        assert s.client.ended
        s.connection.receiver.write_eof()
        await asyncio.sleep(0.06)
        assert not s.client.aborted
