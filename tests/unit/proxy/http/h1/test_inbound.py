"""The inbound HTTP filter, request by request, over real sockets."""

import asyncio
import json

import pytest

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.http.filter import App, Rig, Seen, policy_of, rig, simple, undated
from tests.support.promises import PATIENCE_S, eventually
from tests.support.timing.socket_time import in_socket_time
from tests.unit.proxy.http.h1.support_inbound import GET, replies

ONLY_PUBLIC = policy_of(
    Intention(
        source_name="web",
        destination_name="db",
        permissions=(
            Permission("deny", HTTPMatch(path_prefix="/public/secret")),
            Permission("allow", HTTPMatch(path_prefix="/public", methods=("GET", "POST", "HEAD"))),
        ),
    )
)


async def test_requests_are_forwarded_on_one_keep_alive_connection() -> None:
    async with rig() as r:
        reader, writer = await r.connect()
        for _ in range(3):
            writer.write(GET)
            head = await reader.readuntil(b"\r\n\r\n")
            assert undated(head) == b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n"
            assert await reader.readexactly(2) == b"ok"
        writer.close()
        assert r.app.connections == 1
        assert [seen.target for seen in r.app.seen] == ["/x"] * 3
        assert r.stats.requests == {("GET", 200, "app"): 3}
        assert r.stats.latency_count == 3
        await eventually(lambda: not r.http.connections)


async def test_the_identity_header_is_set_and_client_supplied_values_are_stripped() -> None:
    async with rig() as r:
        await r.exchange(
            b"GET / HTTP/1.1\r\nHost: db\r\nX-Forwarded-Client-Cert: URI=spiffe://evil\r\nConnection: "
            b"x-forwarded-client-cert, x-hop\r\nX_Forwarded_Client_Cert: a\r\nX-Hop: 1\r\nX-Keep: 2\r\n"
            b"Keep-Alive: 5\r\nTE: trailers\r\nProxy-Connection: close\r\n\r\n"
        )
        (seen,) = r.app.seen
        assert seen.headers == [
            ("Host", "db"),
            ("X-Keep", "2"),
            (
                "x-forwarded-client-cert",
                f"By=spiffe://td.consul/ns/default/dc/dc1/svc/db;Hash={'ab' * 32};"
                "URI=spiffe://td.consul/ns/default/dc/dc1/svc/web",
            ),
            ("via", "1.1 lictor"),
        ]


async def test_a_denied_request_gets_a_403_and_never_reaches_the_app() -> None:
    async with rig(policy=ONLY_PUBLIC) as r:
        data = await r.exchange(
            b"GET /admin HTTP/1.1\r\nHost: db\r\n\r\n"
            b"DELETE /public/a HTTP/1.1\r\nHost: db\r\n\r\n"
            b"HEAD /public/secret/1 HTTP/1.1\r\nHost: db\r\n\r\n"
            b"GET /public/../admin HTTP/1.1\r\nHost: db\r\n\r\n"
            b"GET /public/%2e%2e%2fadmin HTTP/1.1\r\nHost: db\r\n\r\n"
        )
        assert data.count(b"HTTP/1.1 403 Forbidden") == 4
        assert data.count(b"HTTP/1.1 400 Bad Request") == 1
        assert r.app.connections == 0
        body = json.loads(data.partition(b"\r\n\r\n")[2].partition(b"\n")[0])
        assert body == {"error": "destination 'db' denies this request from source 'web'"}
        assert b"secret" not in data
        assert r.stats.requests[("GET", 403, "denied")] == 2
        assert r.stats.requests[("GET", 400, "malformed")] == 1


async def test_the_authorized_path_is_the_forwarded_path() -> None:
    async with rig(policy=ONLY_PUBLIC) as r:
        await r.exchange(b"GET /x/..//public/%61?q=/../ HTTP/1.1\r\nHost: db\r\n\r\n")
        assert r.app.seen[0].target == "/public/a?q=/../"
    async with rig() as r:
        await r.exchange(b"GET /x/..//public/%61?q=/../ HTTP/1.1\r\nHost: db\r\n\r\n")
        assert r.app.seen[0].target == "/x/..//public/%61?q=/../", "without permissions nothing is rewritten"


@in_socket_time
async def test_pipelined_requests_are_answered_in_order() -> None:
    async def slow_first(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if seen.target == "/0":
            await asyncio.sleep(0.02)
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(seen.target), seen.target.encode()))

    async with rig(App(answer=slow_first), policy=ONLY_PUBLIC) as r:
        r.policy = policy_of(default=True)
        wanted = [f"/{n}".encode() for n in range(200)]
        data = await r.exchange(b"".join(b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target for target in wanted))
        assert [body for _, _, body in replies(data)] == wanted
        assert r.app.connections == 1


async def test_the_next_request_is_authorized_by_the_new_policy() -> None:
    async with rig() as r:
        reader, writer = await r.connect()
        writer.write(GET)
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(2)
        r.policy = policy_of()
        writer.write(GET)
        assert b" 403 " in await reader.readuntil(b"\r\n\r\n")
        writer.close()
        assert len(r.app.seen) == 1


@pytest.mark.parametrize("chunked", [True, False])
async def test_bodies_pass_both_ways(chunked: bool) -> None:
    async def echo(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
        for at in range(0, len(seen.body), 10_000):
            piece = seen.body[at : at + 10_000]
            writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
        writer.write(b"0\r\nx-sum: 7\r\nSet-Cookie: a=b\r\n\r\n")

    body = bytes(range(256)) * 1200
    if chunked:
        request = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
        for at in range(0, len(body), 7777):
            piece = body[at : at + 7777]
            request += b"%x;ext=1\r\n%b\r\n" % (len(piece), piece)
        request += b"0\r\nX-Trailer: t\r\nX-Forwarded-Client-Cert: evil\r\nHost: evil\r\n\r\n"
    else:
        request = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    async with rig(App(answer=echo)) as r:
        data = await r.exchange(request + GET, pieces=50_000)
        first, second = replies(data)
        assert first[2] == body
        assert second[0] == 200
        assert b"\r\n0\r\nx-sum: 7\r\n\r\nHTTP/1.1" in data, "trailers without those that may not be trailers"
        trailers = [(n, v) for n, v in r.app.seen[0].headers if n.startswith("trailer:")]
        assert trailers == ([("trailer:X-Trailer", "t")] if chunked else [])


async def test_a_large_body_is_not_held_in_memory_when_the_app_does_not_read() -> None:
    started = asyncio.Event()
    go_on = asyncio.Event()

    async def stall(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        started.set()
        await go_on.wait()
        seen.body = await app.body(seen, reader)
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")

    size = 64 << 20
    async with rig(App(answer=stall, read_body=False)) as r:
        reader, writer = await r.connect()
        writer.write(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size)
        await started.wait()
        sent = 0
        piece = bytes(1 << 20)
        try:
            while sent < size:
                writer.write(piece)
                await asyncio.wait_for(writer.drain(), 0.3)
                sent += len(piece)
        except TimeoutError:
            pass
        assert sent < size // 2, "the filter took everything although the app read nothing"
        go_on.set()
        while sent < size:
            writer.write(piece)
            await writer.drain()
            sent += len(piece)
        # One piece was written twice at most: the one whose drain timed out.
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        writer.close()
        assert len(r.app.seen[0].body) == size


@in_socket_time
async def test_a_large_response_is_not_held_when_the_client_does_not_read() -> None:
    written = 0

    async def flood(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal written
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % (64 << 20))
        for _ in range(64):
            writer.write(bytes(1 << 20))
            await writer.drain()
            written += 1

    async with rig(App(answer=flood)) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        await reader.readuntil(b"\r\n\r\n")
        before = -1
        while written != before:
            before = written
            await asyncio.sleep(0.1)
        assert written < 40
        assert len(await reader.readexactly(64 << 20)) == 64 << 20
        writer.close()


async def test_head_204_and_304_have_no_body() -> None:
    for answer, method in (
        (simple(b"12345"), b"HEAD"),
        (simple(b"", "204 No Content"), b"GET"),
        (simple(b"", "304 Not Modified"), b"GET"),
    ):
        async with rig(App(answer=answer)) as r:
            request = method + b" / HTTP/1.1\r\nHost: a\r\n\r\n"
            data = await r.exchange(request * 3)
            assert data.count(b"HTTP/1.1 ") == 3
            assert data.endswith(b"\r\n\r\n")
            assert r.app.connections == 1


async def test_head_of_a_chunked_response_keeps_the_connection() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")

    async with rig(App(answer=answer)) as r:
        data = await r.exchange(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n" * 2)
        assert undated(data) == b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" * 2
        assert r.app.connections == 1


async def test_100_continue_passes() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert seen.header("expect") == ["100-continue"]
        writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        seen.body = await app.body(seen, reader)
        writer.write(b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n")

    async with rig(App(answer=answer, read_body=False)) as r:
        reader, writer = await r.connect()
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"body")
        assert b" 201 " in await reader.readuntil(b"\r\n\r\n")
        writer.close()
        assert r.app.seen[0].body == b"body"


async def test_expect_is_refused_before_the_body_is_sent() -> None:
    async with rig(policy=ONLY_PUBLIC) as r:
        reader, writer = await r.connect()
        writer.write(b"POST /admin HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        data = await asyncio.wait_for(reader.read(), PATIENCE_S)
        assert b" 403 " in data
        assert b"connection: close" in data
        writer.close()
        assert r.app.connections == 0


async def test_websocket_passes_raw_after_101() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert seen.header("upgrade") == ["websocket"]
        assert seen.header("connection") == ["upgrade"]
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello")
        while data := await reader.read(100):
            writer.write(data.upper())
        writer.write(b"bye")
        writer.write_eof()
        await writer.drain()

    async with rig(App(answer=answer)) as r:
        reader, writer = await r.connect()
        writer.write(b"GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nearly GET /")
        head = await reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 101 ")
        assert await reader.readexactly(5 + 11) == b"helloEARLY GET /"
        writer.write(b"more")
        assert await reader.readexactly(4) == b"MORE"
        r.http.drain()
        writer.write(b"x")
        assert await reader.readexactly(1) == b"X", "draining does not cut a websocket"
        writer.write_eof()
        assert await reader.read() == b"bye"
        writer.close()
        await eventually(lambda: not r.http.connections)


async def test_a_websocket_can_be_aborted() -> None:
    ended = asyncio.Event()

    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        try:
            await reader.read(1)
        finally:
            ended.set()

    async with rig(App(answer=answer)) as r:
        reader, writer = await r.connect()
        writer.write(b"GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        for connection in list(r.http.connections):
            connection.terminate()
        await asyncio.wait_for(ended.wait(), PATIENCE_S)
        with pytest.raises(ConnectionError):
            await reader.read()
        writer.close()


async def test_a_declined_upgrade_stays_on_http() -> None:
    async with rig() as r:
        data = await r.exchange(
            b"GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n" + GET
        )
        assert [status for status, _, _ in replies(data)] == [200, 200]
        assert [seen.target for seen in r.app.seen] == ["/ws", "/x"]


async def test_connection_close_is_honoured_after_a_declined_upgrade() -> None:
    ask = b"GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, close\r\nUpgrade: websocket\r\n\r\n"
    async with rig() as r:
        ((status, headers, _),) = replies(await r.exchange(ask + GET))
        assert (status, headers["connection"]) == (200, "close")


async def test_the_protocol_that_an_app_requires_reaches_the_client() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = b"HTTP/1.1 426 Upgrade Required\r\nConnection: Upgrade, X-Hop\r\nX-Hop: 1\r\nUpgrade: websocket\r\n"
        writer.write(head + b"Content-Length: 0\r\n\r\n")

    async with rig(App(answer)) as r:
        ((status, headers, _),) = replies(await r.exchange(GET))
        assert status == 426
        assert headers["upgrade"] == "websocket"
        assert headers["connection"] == "upgrade"
        assert "x-hop" not in headers


async def test_an_app_may_set_hundreds_of_cookies() -> None:
    cookies = b"".join(b"Set-Cookie: c%d=1\r\n" % number for number in range(500))

    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\n" + cookies + b"Content-Length: 0\r\n\r\n")

    async with rig(App(answer)) as r:
        answered = await r.exchange(GET)
        assert answered.startswith(b"HTTP/1.1 200 ")
        assert answered.count(b"Set-Cookie: ") == 500


async def test_a_denied_upgrade_stays_on_http() -> None:
    async with rig(policy=ONLY_PUBLIC) as r:
        data = await r.exchange(
            b"GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
            b"GET /public HTTP/1.1\r\nHost: a\r\n\r\n"
        )
        assert [status for status, _, _ in replies(data)] == [403, 200]


@pytest.mark.parametrize("body", [b"", b"abc"])
async def test_an_h2c_upgrade_is_not_forwarded(body: bytes) -> None:
    """After such an upgrade requests would go past the permissions."""
    async with rig() as r:
        data = await r.exchange(
            b"POST /a HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n"
            b"HTTP2-Settings: AAMAAABkAAQAAP__\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body) + GET
        )
        assert [status for status, _, _ in replies(data)] == [200, 200]
        assert r.app.seen[0].body == body
        assert r.app.seen[0].header("upgrade") == r.app.seen[0].header("http2-settings") == []
        assert r.app.seen[1].target == "/x"


async def test_http10_closes_unless_keep_alive_is_requested() -> None:
    async def unsized(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n")

    async with rig() as r:
        data = await r.exchange(b"GET / HTTP/1.0\r\n\r\n", eof=False)
        assert undated(data) == b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok"
        await r.exchange(b"GET / HTTP/1.0\r\nHost: a\r\n\r\n", eof=False)
        hosts = [seen.header("host") for seen in r.app.seen]
        assert hosts == [["db"], ["a"]], "what is sent on is HTTP/1.1, which needs one"
        data = await r.exchange(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n" * 2)
        assert undated(data) == b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: keep-alive\r\n\r\nok" * 2
    async with rig(App(answer=unsized)) as r:
        data = await r.exchange(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", eof=False)
        assert undated(data) == b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nabc"


@in_socket_time
async def test_a_slow_head_gets_a_408_and_an_idle_connection_closes() -> None:
    async with rig(head_timeout_s=0.3) as r:
        reader, writer = await r.connect()
        writer.write(b"GET / HT")
        assert b" 408 " in await asyncio.wait_for(reader.read(), PATIENCE_S)
        writer.close()
    async with rig(idle_timeout_s=0.3) as r:
        reader, writer = await r.connect()
        writer.write(GET)
        data = await asyncio.wait_for(reader.read(), PATIENCE_S)
        assert data.endswith(b"ok")
        writer.close()


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X: %b\r\n" % (b"a" * 2000) + b"\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X: a\r\n" * 30 + b"\r\n",
        b"GET /%b HTTP/1.1\r\nHost: a\r\n\r\n" % (b"a" * 2000),
        b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"a" * 200_000,
        b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX: " + b"a" * 200_000,
        b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n3;x=" + b"a" * 200_000,
        b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n" + b"X: a\r\n" * 30 + b"\r\n",
    ],
)
async def test_limits(data: bytes) -> None:
    async with rig(head_bytes_max=1000, header_count_max=20) as r:
        reader, writer = await r.connect()
        writer.write(data)
        answer = await asyncio.wait_for(reader.read(), PATIENCE_S)
        writer.close()
        assert b" 431 " in answer
        assert r.app.seen == []


async def test_draining_lets_requests_finish_and_then_closes() -> None:
    go_on = asyncio.Event()

    async def wait(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await go_on.wait()
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")

    async def busy_and_idle(r: Rig) -> None:
        idle_reader, idle_writer = await r.connect()
        reader, writer = await r.connect()
        writer.write(GET)
        await eventually(lambda: r.app.seen and len(r.http.connections) == 2)
        r.http.drain()
        assert await asyncio.wait_for(idle_reader.read(), PATIENCE_S) == b""
        go_on.set()
        answer = await asyncio.wait_for(reader.read(), PATIENCE_S)
        assert answer.endswith(b"ok")
        assert b"\r\nconnection: close\r\n" in answer, "or the client would send its next request on it"
        idle_writer.close()
        writer.close()

    async with rig(App(answer=wait)) as r:
        await busy_and_idle(r)


async def test_an_authorization_error_rejects_the_request() -> None:
    async with rig() as r:
        r.policy = None  # type: ignore[assignment]
        data = await r.exchange(GET)
        assert replies(data)[0][0] == 500
        assert r.app.connections == 0
