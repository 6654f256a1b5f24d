"""HTTP/2 connections to the local app: stream limits, GOAWAY and connection loss."""

import asyncio

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings
import pytest
from hyperframe.frame import GoAwayFrame, PingFrame

from proxy.authz import Decision, Request
from proxy.http.h2.downstream import GOAWAY_RETRIES_MAX
from proxy.http.h2.frames import STREAM_ID_MAX
from proxy.router.h2_app import STREAMS_BEFORE_SETTINGS
from tests.support.promises import eventually
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.proxy.http.h2.support_inbound import ALLOWED, DENIED, setting


@in_virtual_time
async def test_an_app_that_sends_goaway_finishes_its_streams_and_is_redialled() -> None:
    async with setting() as s:
        s.request()
        await s.step()
        (app,) = s.apps
        frame = GoAwayFrame(stream_id=0, last_stream_id=1, error_code=0)
        app.peer.write(frame.serialize() + PingFrame(0, b"12345678").serialize())
        s.request("/second")
        await s.step()
        assert len(s.apps) == 2
        assert len(s.apps[1].of(h2.events.RequestReceived)) == 1
        app.conn.send_headers(1, [(":status", "200")], end_stream=True)
        await s.step()
        assert dict(s.client.of(h2.events.ResponseReceived)[0].headers)[":status"] == "200"
        assert app.ended, "the old connection ends with its last stream"


@in_virtual_time
async def test_streams_unprocessed_at_goaway_are_retried_or_returned_to_the_caller() -> None:
    async with setting() as s:
        short, long = s.request(end=False), s.request(end=False)
        s.client.conn.send_data(short, b"x" * 100)
        s.client.conn.send_data(long, b"x" * 16_000)
        s.client.conn.send_data(long, b"x" * 1000)
        await s.step()
        s.apps[0].peer.write(GoAwayFrame(stream_id=0, last_stream_id=0, error_code=0).serialize())
        s.client.conn.send_data(short, b"y" * 100, end_stream=True)
        await s.step()
        (reset,) = s.client.of(h2.events.StreamReset)
        assert (reset.stream_id, reset.error_code) == (long, 7), "REFUSED_STREAM: the caller has it all, we have not"
        assert s.apps[0].ended
        (seen,) = s.apps[1].of(h2.events.RequestReceived)
        assert b"".join(event.data for event in s.apps[1].of(h2.events.DataReceived)) == b"x" * 100 + b"y" * 100
        s.apps[1].conn.send_headers(seen.stream_id, [(":status", "200")], end_stream=True)
        await s.step()
        assert s.client.of(h2.events.ResponseReceived)[0].stream_id == short


@in_virtual_time
async def test_retries_to_an_app_that_always_sends_goaway_are_limited() -> None:
    async with setting() as s:
        s.request()
        for _ in range(20):
            await s.step()
            s.apps[-1].peer.write(GoAwayFrame(stream_id=0, last_stream_id=0, error_code=0).serialize())
        assert len(s.apps) == 1 + GOAWAY_RETRIES_MAX
        assert s.client.of(h2.events.StreamReset)[0].error_code == 7


@pytest.mark.parametrize("limit", [1, 4, 10, 100])
@in_virtual_time
async def test_requests_beyond_an_apps_stream_limit_use_more_connections(limit: int) -> None:
    async with setting(streams_max=limit) as s:
        for _ in range(104):
            s.request()
        for _ in range(-(-104 // limit)):
            await s.step()
        seen = [app.of(h2.events.RequestReceived) for app in s.apps]
        assert sum(map(len, seen)) == 104
        assert max(map(len, seen)) <= limit
        assert len(s.apps) <= -(-104 // limit) + 1
        assert not s.client.of(h2.events.StreamReset)
        for app in s.apps:
            for request in app.of(h2.events.RequestReceived):
                app.conn.send_headers(request.stream_id, [(":status", "200")], end_stream=True)
        await s.step()
        assert s.counters.requests == {("POST", 200, "app"): 104}
        s.request()
        await s.step()
        assert sum(len(app.of(h2.events.RequestReceived)) for app in s.apps) == 105
        assert len(s.apps) <= -(-104 // limit) + 1, "the connections are kept"


@in_virtual_time
async def test_an_app_that_accepts_no_streams_is_left_to_the_caller_to_retry() -> None:
    async with setting(streams_max=0) as s:
        s.request()
        await s.step()
        s.request()
        await s.step()
        assert len(s.apps) == 1
        (reset,) = s.client.of(h2.events.StreamReset)
        assert (reset.stream_id, reset.error_code) == (3, 7), "REFUSED_STREAM, once the app's settings are known"


@in_virtual_time
async def test_requests_wait_until_the_app_sends_its_stream_limit() -> None:
    async with setting() as s:
        await s.step()  # our settings are known
        for _ in range(20):
            s.request()
        s.client.push()
        for _ in range(3):
            await asyncio.sleep(0)  # the app is dialed, and sends nothing yet
        (app,) = s.apps
        assert len(app.of(h2.events.RequestReceived)) == STREAMS_BEFORE_SETTINGS
        await s.step()
        assert len(s.apps) == 1
        assert len(app.of(h2.events.RequestReceived)) == 20
        assert not s.client.of(h2.events.StreamReset)


@in_virtual_time
async def test_a_refused_stream_goes_to_another_connection_while_others_are_served() -> None:
    """Some apps count a stream for a moment longer than we do."""
    async with setting() as s:
        s.request("/a")
        s.request("/b")
        await s.step()
        (first,) = s.apps
        first.conn.reset_stream(3, h2.errors.ErrorCodes.REFUSED_STREAM)
        await s.step()
        assert len(s.apps) == 2
        (seen,) = s.apps[1].of(h2.events.RequestReceived)
        assert dict(seen.headers)[":path"] == "/b"
        assert not s.client.of(h2.events.StreamReset)


@in_virtual_time
async def test_requests_wait_for_a_free_stream_when_the_app_accepts_no_more_connections() -> None:
    async with setting(streams_max=1, connections_max=1) as s:
        for path in ("/a", "/b", "/c"):
            s.request(path)
            await s.step()
        (app,) = s.apps
        for wanted in ("/a", "/b", "/c"):
            request = app.of(h2.events.RequestReceived)[-1]
            assert dict(request.headers)[":path"] == wanted
            app.conn.send_headers(request.stream_id, [(":status", "200")], end_stream=True)
            await s.step()
        assert s.counters.requests == {("POST", 200, "app"): 3}


@in_virtual_time
async def test_cancelled_requests_that_wait_for_an_app_are_released() -> None:
    def decide(request: Request) -> Decision:
        return DENIED if request.path == "/denied" else ALLOWED

    async with setting(decide) as s:
        for _ in range(STREAMS_BEFORE_SETTINGS + 1):
            s.request()
        s.client.push()
        await eventually(lambda: len(s.connection._waiting) == 1)
        for _ in range(50):
            s.request("/denied")
            stream_id = s.request()
            s.client.push()
            s.client.conn.reset_stream(stream_id)
            s.client.push()
        assert len(s.connection._exchanges) == STREAMS_BEFORE_SETTINGS + 1
        assert s.counters.requests == {("POST", 403, "denied"): 50, ("POST", 0, "cut"): 50}
        assert len(s.connection._waiting) == 1


@in_virtual_time
async def test_an_app_connection_that_runs_out_of_stream_ids_is_replaced() -> None:
    async with setting() as s:
        s.request()
        await s.step()
        (first,) = s.apps
        first.conn.send_headers(1, [(":status", "200")], end_stream=True)
        await s.step()
        s.connection._app_connections[0].endpoint.core._next_id = STREAM_ID_MAX + 2
        s.request("/b")
        await s.step()
        _, second = s.apps
        (seen,) = second.of(h2.events.RequestReceived)
        assert dict(seen.headers)[":path"] == "/b"
        assert first.ended


@in_virtual_time
async def test_losing_the_app_causes_a_502_or_a_reset() -> None:
    async with setting() as s:
        s.request("/begun")
        s.request("/not-begun")
        await s.step()
        (app,) = s.apps
        app.conn.send_headers(1, [(":status", "200")])
        await s.step()
        app.peer.abort(ConnectionResetError())
        await s.step()
        assert s.client.of(h2.events.StreamReset)[0].stream_id == 1
        answers = {e.stream_id: dict(e.headers)[":status"] for e in s.client.of(h2.events.ResponseReceived)}
        assert answers == {1: "200", 3: "502"}


@in_virtual_time
async def test_a_slow_app_is_a_504_and_an_idle_connection_ends() -> None:
    async with setting(response_timeout_s=0.02, idle_timeout_s=0.05) as s:
        s.request()
        await s.step()
        async with asyncio.timeout(5):
            while not s.done:
                await asyncio.sleep(0.01)
                await s.step()
        assert dict(s.client.of(h2.events.ResponseReceived)[0].headers)[":status"] == "504"
        assert s.client.of(h2.events.ConnectionTerminated)
        assert s.client.ended


@pytest.mark.parametrize("is_cancelled", [False, True])
@in_virtual_time
async def test_a_grpc_stream_fails_if_it_times_out_but_not_if_it_is_cancelled(is_cancelled: bool) -> None:
    grpc = ("content-type", "application/grpc")
    async with setting(response_timeout_s=60 if is_cancelled else 0.3) as s:
        head = [(":method", "POST"), (":scheme", "http"), (":authority", "db"), (":path", "/db.Db/Watch"), grpc]
        s.client.conn.send_headers(1, head, end_stream=True)
        await s.step()
        s.apps[0].conn.send_headers(1, [(":status", "200"), grpc])
        await s.step()
        if is_cancelled:
            s.client.conn.reset_stream(1, h2.errors.ErrorCodes.CANCEL)
            await s.step()
        await eventually(lambda: bool(s.counters.requests))
        assert s.counters.requests == {("POST", 200, "cut" if is_cancelled else "timeout"): 1}
        assert list(s.counters.failures.by_reason) == ([] if is_cancelled else ["stream-timeout"])


@in_virtual_time
async def test_no_app_connection_gets_as_many_resets_as_nghttp2_punishes() -> None:
    """It closes a connection after 1,000 resets, also of streams that it has answered."""

    async def open_answered(count: int) -> list[int]:
        known = {id(app): len(app.of(h2.events.RequestReceived)) for app in s.apps}
        streams = [s.request() for _ in range(count)]
        await s.step()
        for app in s.apps:
            for request in app.of(h2.events.RequestReceived)[known.get(id(app), 0) :]:
                app.conn.send_headers(request.stream_id, [(":status", "200")])
        await s.step()
        return streams

    async with setting() as s:
        (watched,) = await open_answered(1)
        for _ in range(22):
            for stream_id in await open_answered(50):
                s.client.conn.reset_stream(stream_id)
        await s.step()
        resets = [len(app.of(h2.events.StreamReset)) for app in s.apps]
        assert (len(resets), sum(resets), max(resets) < 1000) == (2, 1100, True)
        s.apps[0].conn.send_data(1, b"last", end_stream=True)
        await s.step()
        assert [(event.stream_id, event.data) for event in s.client.of(h2.events.DataReceived)] == [
            (watched, b"last")
        ]
        assert s.apps[0].ended, "the old connection ends with its last stream"
