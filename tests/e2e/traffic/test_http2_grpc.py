"""gRPC through two sidecars with real grpcio at both ends, and raw HTTP/2 for what grpcio would never send."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import h2.config
import h2.connection
import h2.events
import msgspec
import pytest

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.apps.grpc_echo import GrpcEcho
from tests.support.http.raw_grpc import METHODS, Raw, setting
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.trust.tls_peers import context

pytestmark = pytest.mark.slow


async def test_all_four_kinds_of_call() -> None:
    async with setting() as (_, server, service, channel), asyncio.timeout(30):
        call = channel.unary_unary("/test.Echo/Unary")(b"hello", metadata=(("x-one", "1"),))
        assert await call == b"hello"
        assert ("x-trailer", "t") in tuple(await call.trailing_metadata())
        assert service.metadata["x-one"] == "1"
        assert "svc/web" in service.metadata["x-forwarded-client-cert"]

        down = channel.unary_stream("/test.Echo/Down")(b"500")
        assert [int(reply) async for reply in down] == list(range(500))

        async def parts() -> AsyncIterator[bytes]:
            for _ in range(50):
                yield b"x" * 20_000

        assert await channel.stream_unary("/test.Echo/Up")(parts()) == b"1000000"

        both = channel.stream_stream("/test.Echo/Both")()
        for word in (b"one", b"two", b"three"):
            await both.write(word)
            assert await both.read() == word
        await both.done_writing()
        assert await both.read() is grpc.aio.EOF
        assert await both.code() == grpc.StatusCode.OK
        assert 'method="POST",code="200",origin="app"} 4' in server.sidecar.metrics.render()


async def test_each_method_is_authorized_separately() -> None:
    async with setting() as (_, server, service, channel), asyncio.timeout(30):
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary("/test.Echo/Other")(b"x")
        assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED
        assert refused.value.details() == "destination 'backend' denies this request from source 'web'"
        assert not service.calls
        assert await channel.unary_unary("/test.Echo/Unary")(b"x") == b"x"
        # On the same connection, by the policy of the moment:
        only_down = Intention(
            source_name="web",
            destination_name="backend",
            permissions=(Permission("allow", HTTPMatch(path_exact="/test.Echo/Down")),),
        )
        await server.push(intentions=(only_down,))
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary("/test.Echo/Unary")(b"x", wait_for_ready=True)
        assert refused.value.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE)
        assert service.calls == {"/test.Echo/Unary": 1}


async def test_the_apps_status_is_forwarded() -> None:
    async with setting() as (_, _, service, channel), asyncio.timeout(30):
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await channel.unary_unary("/test.Echo/Fail")(b"x")
        assert failed.value.code() == grpc.StatusCode.FAILED_PRECONDITION
        assert failed.value.details() == "not now: ä%"
        with pytest.raises(grpc.aio.AioRpcError) as denied:
            await channel.unary_unary("/test.Echo/Fail")(b"x", metadata=(("x-bad", "1"),))
        assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
        assert service.calls == {"/test.Echo/Fail": 1}


async def test_a_cancelled_call_is_cancelled_at_the_app() -> None:
    async with setting() as (_, _, service, channel), asyncio.timeout(30):
        call = channel.unary_unary("/test.Echo/Hang")(b"x")
        await eventually(lambda: bool(service.calls))
        call.cancel()
        await service.cancelled.wait()
        assert await channel.unary_unary("/test.Echo/Unary")(b"x") == b"x"


async def test_many_calls_at_once_and_large_ones_do_not_block_each_other() -> None:
    async with setting() as (_, _, _, channel), asyncio.timeout(60):
        stalled = channel.stream_stream("/test.Echo/Both")()

        async def flood() -> None:
            # Nobody reads the answers: its windows fill up, and only its own.
            for _ in range(200):
                await stalled.write(b"x" * 50_000)

        flooding = asyncio.create_task(flood())
        big = b"y" * 3_000_000
        answers = await asyncio.gather(*(channel.unary_unary("/test.Echo/Unary")(b"%d" % n) for n in range(50)))
        assert answers == [b"%d" % n for n in range(50)]
        assert await channel.unary_unary("/test.Echo/Unary")(big) == big
        assert not flooding.done()
        flooding.cancel()
        stalled.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await flooding


async def test_data_buffered_for_a_stalled_stream_is_counted() -> None:
    async with setting() as (_, server, _, channel), asyncio.timeout(60):
        stalled = channel.stream_stream("/test.Echo/Both")()
        memory = server.sidecar.context.memory

        async def flood() -> None:
            while True:
                await stalled.write(b"x" * 50_000)  # nobody reads the answers

        flooding = asyncio.create_task(flood())
        await eventually(lambda: memory.used > 100_000)
        flooding.cancel()
        stalled.cancel()
        await eventually(lambda: memory.used == 0)
        with contextlib.suppress(asyncio.CancelledError):
            await flooding


async def test_a_connection_that_the_app_closed_is_reopened() -> None:
    async with setting() as (_, server, _, channel), asyncio.timeout(30):
        assert await channel.unary_unary("/test.Echo/Unary")(b"x") == b"x"
        for connection in list(server.sidecar._inbound.http.manager.connections):
            for app in list(connection._app_connections):  # type: ignore[attr-defined]
                app.endpoint.channel.abort()
                app.endpoint.abort(None)  # as if the app had cut it
        assert await channel.unary_unary("/test.Echo/Unary")(b"y") == b"y", "dialled again"


async def test_draining_closes_the_connection_after_the_call() -> None:
    async with setting() as (_, server, _, channel), asyncio.timeout(30):
        both = channel.stream_stream("/test.Echo/Both")()
        await both.write(b"one")
        assert await both.read() == b"one"
        draining = asyncio.create_task(server.sidecar.drain(20))
        await eventually(lambda: server.sidecar._inbound.http.manager.draining)
        await both.write(b"two")
        assert await both.read() == b"two", "the call under way goes on"
        await both.done_writing()
        assert await both.read() is grpc.aio.EOF
        await asyncio.wait_for(draining, 5)


# By hand


@contextlib.asynccontextmanager
async def raw() -> AsyncIterator[tuple[Raw, GrpcEcho, Member]]:
    async with setting() as (client, server, service, _), asyncio.timeout(30):
        reader, writer = await client.dial()
        yield Raw(reader, writer), service, server
        await hang_up(writer)


@pytest.mark.parametrize(
    ("path", "extra", "status"),
    [
        ("/test.Echo/Other", (), "403"),
        ("/x/..%2ftest.Echo/Unary", (), "400"),
        ("/test.Echo/Unary#", (), "400"),
        ("test.Echo/Unary", (), "400"),
        ("/test.Echo/Un ary", (), "400"),
        ("/test.Echo/Unary", (("content-length", "0"), ("content-length", "0")), "400"),
        ("/test.Echo/Fail", (("x-bad", "1"),), "403"),
        ("/test.Echo/Fail", (("x_bad", "1"),), "403"),
    ],
)
async def test_rejected_before_reaching_the_app(path: str, extra: tuple[tuple[str, str], ...], status: str) -> None:
    async with raw() as (client, service, _):
        stream_id = client.request(*extra, path=path)
        response = await client.next(h2.events.ResponseReceived, stream_id)
        assert dict(response.headers)[":status"] == status
        body = await client.next(h2.events.DataReceived, stream_id)
        assert b"error" in body.data
        assert not service.calls


@pytest.mark.parametrize(
    "extra",
    [
        (("transfer-encoding", "chunked"),),
        (("connection", "x"),),
        (("X-Upper", "1"),),
        (("x-lines", "a\r\nb: c"),),
        (("te", "gzip"),),
        (("host", "other"),),
        ((":path", "/other"),),
        ((":method", "GET"),),
    ],
)
async def test_malformed_header_lists_end_the_stream_or_connection(extra: tuple[tuple[str, str], ...]) -> None:
    async with raw() as (client, service, _):
        client.request(*extra)
        data = b"".join([chunk async for chunk in _until_end(client.reader)])
        assert data, "a GOAWAY or an answer came"
        assert not service.calls


async def _until_end(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    with contextlib.suppress(ConnectionError, TimeoutError):
        while chunk := await asyncio.wait_for(reader.read(65536), 0.5):
            yield chunk


async def test_connect_is_refused() -> None:
    async with raw() as (client, service, _):
        stream_id = client.conn.get_next_available_stream_id()
        client.conn.send_headers(stream_id, [(":method", "CONNECT"), (":authority", "a:1")], end_stream=True)
        client.writer.write(client.conn.data_to_send())
        data = b"".join([chunk async for chunk in _until_end(client.reader)])
        assert data
        assert not service.calls


async def test_rapid_resets_are_cut_off() -> None:
    async with raw() as (client, service, server):
        with contextlib.suppress(ConnectionError):
            for _ in range(2000):
                stream_id = client.request()
                client.conn.reset_stream(stream_id)
                client.writer.write(client.conn.data_to_send())
                await client.writer.drain()
            while await client.reader.read(65536):
                pass
        assert not server.sidecar._inbound.http.manager.connections
        assert service.calls.total() < 2000


async def test_a_stopped_sidecar_closes_connections_that_the_app_keeps_open() -> None:
    gone = asyncio.Event()

    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(65536):
            pass
        try:
            while True:  # the sidecar has ended its side; only a reset shows in what we send
                writer.write(b"\0")
                await writer.drain()
                await asyncio.sleep(0.005)
        except ConnectionError:
            gone.set()
            raise

    async with Mesh() as mesh, asyncio.timeout(30):
        client, server, _ = await mesh.pair(app)
        await server.push(intentions=(METHODS,))
        reader, writer = await client.dial()
        raw_client = Raw(reader, writer)
        await raw_client.next(h2.events.ResponseReceived, raw_client.request(path="/test.Echo/Other"))
        await hang_up(writer)
        await eventually(lambda: not server.sidecar.live_calls())
        await server.sidecar.close()
        await gone.wait()


@pytest.mark.parametrize(("protocol", "agreed"), [("grpc", "h2"), ("http2", "h2"), ("http", "http/1.1")])
async def test_a_third_party_peer_negotiates_http2_if_the_app_supports_it(protocol: str, agreed: str) -> None:
    async with setting() as (_, server, service, _), asyncio.timeout(30):
        me = server.sidecar.config.self
        assert me is not None
        await server.push(self=msgspec.structs.replace(me, protocol=protocol))
        ca = server.mesh.ca
        tls = context(ca.leaf("web", "web-9"), ca.root_pem, alpn=("h2", "http/1.1"))
        reader, writer = await asyncio.open_connection("127.0.0.1", server.ports.public_port, ssl=tls)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == agreed
        if agreed == "h2":
            client = Raw(reader, writer)
            grpc_headers = (("content-type", "application/grpc"), ("te", "trailers"))
            call = client.request(*grpc_headers, end=False)
            client.conn.send_data(call, b"\0\0\0\0\x02hi", end_stream=True)
            writer.write(client.conn.data_to_send())
            assert (await client.next(h2.events.DataReceived, call)).data == b"\0\0\0\0\x02hi"
            assert dict((await client.next(h2.events.TrailersReceived, call)).headers)["grpc-status"] == "0"
            denied = client.request(*grpc_headers, path="/test.Echo/Other")
            assert dict((await client.next(h2.events.ResponseReceived, denied)).headers)["grpc-status"] == "7"
            assert service.calls == {"/test.Echo/Unary": 1}
        await hang_up(writer)
