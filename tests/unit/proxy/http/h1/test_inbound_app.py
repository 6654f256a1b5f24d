"""Inbound HTTP/1.1 with a local app that closes, resets, hangs or sends an invalid response."""

import asyncio
import json
import socket
import struct
from contextlib import closing

import pytest

from tests.support.http.filter import App, Seen, rig
from tests.support.promises import PATIENCE_S, eventually, promptly
from tests.support.timing.socket_time import in_socket_time
from tests.unit.proxy.http.h1.support_inbound import GET, replies


async def test_a_response_without_length_ends_with_the_apps_connection() -> None:
    async def until_eof(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.0 200 OK\r\n\r\nabc")
        await writer.drain()
        writer.write(b"def")
        writer.close()

    async with rig(App(answer=until_eof)) as r:
        data = await r.exchange(GET * 2)
        assert [body for _, _, body in replies(data)] == [b"abcdef"] * 2
        assert r.app.connections == 2


async def test_an_app_that_closes_between_requests_is_dialled_again() -> None:
    async def once(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        await writer.drain()
        writer.close()

    async with rig(App(answer=once)) as r:
        reader, writer = await r.connect()
        for _ in range(5):
            writer.write(GET)
            assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        writer.close()
        assert len(r.app.seen) == 5


async def test_an_app_connection_is_not_reused_after_connection_close() -> None:
    async def closing(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")

    post = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx"
    async with rig(App(answer=closing)) as r:
        data = await r.exchange(post * 3)
        assert [status for status, _, _ in replies(data)] == [200] * 3
        assert r.app.connections == 3


async def test_only_a_replayable_request_is_retried_when_a_pooled_connection_breaks() -> None:
    async def die_on_second(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(app.seen) == 2:
            writer.transport.abort()
            return
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    async with rig(App(answer=die_on_second)) as r:
        data = await r.exchange(GET * 2)
        assert [status for status, _, _ in replies(data)] == [200, 200]
        assert len(r.app.seen) == 3
    async with rig(App(answer=die_on_second)) as r:
        data = await r.exchange(GET + b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n")
        assert [status for status, _, _ in replies(data)] == [200, 502]
        assert len(r.app.seen) == 2


async def test_an_app_that_is_down_is_a_503() -> None:
    async with rig() as r:
        r.app.port = 1
        data = await r.exchange(GET * 2)
        assert [status for status, _, _ in replies(data)] == [503, 503]
        assert json.loads(replies(data)[0][2]) == {"error": "'db' cannot be reached"}


@in_socket_time
async def test_a_slow_app_is_a_504() -> None:
    never = asyncio.Event()

    async def hang(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await never.wait()

    async with rig(App(answer=hang), response_timeout_s=0.05) as r:
        data = await r.exchange(GET)
        assert replies(data)[0][0] == 504
        assert r.stats.requests == {("GET", 504, "timeout"): 1}
        never.set()


@pytest.mark.slow
@in_socket_time
async def test_an_endless_response_times_out_but_a_long_upload_does_not() -> None:
    async def trickle(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n")
        while True:
            writer.write(b"." if seen.method == "GET" else b"." * 100_000)
            await writer.drain()
            if seen.method != "GET":
                return
            await asyncio.sleep(0.01)

    async with rig(App(answer=trickle), response_timeout_s=1.0) as r:
        reader, writer = await r.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\n")
        for _ in range(4):
            await asyncio.sleep(0.3)  # the upload takes longer than the response may
            writer.write(b"x")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
        await reader.readexactly(100_000)
        writer.write(GET)
        await reader.readuntil(b"\r\n\r\n")
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await asyncio.wait_for(reader.readexactly(100_000), PATIENCE_S)
        assert r.stats.requests == {("POST", 200, "app"): 1, ("GET", 0, "cut"): 1}
        assert not r.http.connections
        writer.close()


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 4\r\n\r\nabcd",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\nContent-Length: 0\r",
        b"HTTP/1.1 200 OK\r\nX: a\x00b\r\n\r\n",
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        b"HTTP/2.0 200 OK\r\nContent-Length: 0\r\n\r\n",
        b"SSH-2.0-OpenSSH\r\n",
        b"",
    ],
)
async def test_an_invalid_response_is_a_502(answer: bytes) -> None:
    async def broken(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        await writer.drain()
        writer.close()

    async with rig(App(answer=broken)) as r:
        data = await r.exchange(GET)
        assert [status for status, _, _ in replies(data)] == [502]
        assert b"nodebug" not in data


async def test_a_truncated_response_is_aborted_for_the_client_too() -> None:
    async def half(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nabc")
        await writer.drain()
        writer.close()

    async with rig(App(answer=half)) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        await reader.readuntil(b"\r\n\r\n")
        with pytest.raises(ConnectionError):
            await reader.readexactly(10)
        writer.close()
        assert r.stats.requests == {("GET", 0, "cut"): 1}


async def test_unsolicited_app_data_is_not_used_as_the_next_response() -> None:
    async def double(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\naHTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nevil")

    async with rig(App(answer=double)) as r:
        data = await r.exchange(GET * 3)
        assert [body for _, _, body in replies(data)] == [b"a"] * 3
        assert r.app.connections == 3


@pytest.mark.parametrize("how", ["end", "reset"])
@pytest.mark.parametrize("begun", [b"", b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n"])
async def test_an_app_learns_at_once_that_its_client_is_gone(how: str, begun: bytes) -> None:
    """While the answer is awaited, and within an answer without an end, such as server-sent events."""
    gone = asyncio.Event()

    async def hang(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(begun)
        try:
            await reader.read(1)
        finally:
            gone.set()

    async with rig(App(answer=hang)) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        await eventually(lambda: r.app.seen)
        if begun:
            await reader.readuntil(b"\r\n\r\n")
        if how == "reset":
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
        else:
            writer.close()
        async with promptly():
            await gone.wait()
        await eventually(lambda: not r.http.connections)


async def test_a_half_closed_client_still_gets_its_responses() -> None:
    """The end of what it sends comes to the app after its last request."""

    async def after_the_end(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(app.seen) == 3:
            assert await reader.read() == b""
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n%d" % len(app.seen))

    async with rig(App(answer=after_the_end)) as r:
        assert [body for _, _, body in replies(await r.exchange(GET * 3))] == [b"1", b"2", b"3"]
        assert r.app.connections == 1


@pytest.mark.parametrize("login", [b"", b"Authorization: NTLM abcd\r\n"])
async def test_an_early_response_ends_the_upload(login: bytes) -> None:
    async def too_large(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n")

    async with rig(App(answer=too_large, read_body=False)) as r:
        reader, writer = await r.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n%sContent-Length: 1000000\r\n\r\nabc" % login)
        response = await reader.read()
        writer.close()
        assert b" 413 " in response
        assert b"connection: close" in response, "a client that has sent everything would reuse the connection"
        await eventually(lambda: not r.http.connections)


@pytest.mark.parametrize(
    ("response", "is_kept"),
    [
        (b"401 -\r\nwww-authenticate: Basic", False),
        (b"200 -", True),
        (b"401 -\r\nwww-authenticate: NTLM", True),
    ],
)
async def test_a_rejection_announces_the_close_but_a_stream_or_a_login_continues(
    response: bytes, is_kept: bool
) -> None:
    async def echo(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 %s\r\ncontent-length: 4\r\n\r\n" % response)
        writer.write(await reader.readexactly(4))

    async with rig(App(answer=echo, read_body=False)) as r:
        reader, writer = await r.connect()
        with closing(writer):
            for _ in range(2 if is_kept else 1):
                writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nab")
                assert (b"connection: close" not in await reader.readuntil(b"\r\n\r\n")) is is_kept
                writer.write(b"cd")
                assert await reader.readexactly(4) == b"abcd"
            assert is_kept or await reader.read() == b""
        assert r.app.connections == 1


async def test_a_client_that_reads_only_after_its_upload_gets_an_early_response() -> None:
    """Many HTTP libraries do so, and would see a broken connection in place of the 413."""

    async def too_large(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 413 Content Too Large\r\ncontent-length: 0\r\n\r\n")
        writer.close()

    size = 20 << 20
    async with rig(App(answer=too_large, read_body=False)) as r:
        reader, writer = await r.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size)
        for _ in range(20):
            writer.write(bytes(size // 20))
            await writer.drain()
        assert b" 413 " in await reader.read()
        writer.close()


@in_socket_time
async def test_an_event_stream_ends_with_its_client_whatever_the_app_does() -> None:
    over = asyncio.Event()

    async def events(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 0\n\n")
        await over.wait()

    async with rig(App(answer=events), half_close_timeout_s=0.1) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        await reader.readuntil(b"data: 0\n\n")
        writer.close()
        await eventually(lambda: not r.http.connections)
        over.set()


@in_socket_time
async def test_a_half_closed_client_keeps_receiving_a_streaming_response() -> None:
    async def events(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n0")
        assert await reader.read() == b""
        for event in b"123":
            writer.write(bytes((event,)))
            await asyncio.sleep(0.1)  # longer than a sweep, shorter than the silence

    async with rig(App(answer=events), half_close_timeout_s=0.5) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        await reader.readuntil(b"1\r\n0\r\n")
        writer.write_eof()
        assert await reader.read() == b"1\r\n1\r\n1\r\n2\r\n1\r\n3\r\n0\r\n\r\n"
        writer.close()
