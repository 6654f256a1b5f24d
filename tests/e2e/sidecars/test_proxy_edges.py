"""Races in the proxy: abandoned attempts, stalled peers, and changes in the middle of a handshake."""

import asyncio
import contextlib
import socket
from typing import Any, cast

import msgspec
import pytest

from proxy.clusters import session_pool as pool
from proxy.clusters.session_pool import NonMuxChannel
from proxy.errors import StreamClosed
from proxy.mux import ALPN, frames
from proxy.mux.core import MuxStream
from proxy.mux.session import MuxSession
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport, with_socket
from proxy.net.tls import TlsTransport
from proxy.router.tcp import TcpCall
from raftstate.model.proxy.sidecar import key_of
from raftstate.model.values.identity import Identity
from tests.support.http.filter import App as HttpApp
from tests.support.http.filter import simple
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.timing.loops import with_mesh
from tests.support.trust.tls_peers import context

WAIT_S = PATIENCE_S


def call_of(member: Member, name: str = "backend") -> TcpCall:
    """Return the one call that the member's app is making."""
    (call,) = member.sidecar.upstreams.by_name[name].connections
    assert isinstance(call, TcpCall)
    return call


@pytest.mark.parametrize("second", ["lictor", "foreign"])
@with_mesh
async def test_reading_resumes_when_a_call_moves_away_from_a_stalled_instance(mesh: Mesh, second: str) -> None:
    """The app was told to pause for the first instance's sake; the second one is not slow."""
    client, first, app = await mesh.pair()
    other = await mesh.member("backend", "backend-2", port=app.port)
    await other.allow("web")
    spare = other.endpoint
    listener: asyncio.Server | None = None
    if second == "foreign":
        tls = context(mesh.ca.leaf("backend", "backend-2"), mesh.ca.root_pem, server=True)
        listener = await asyncio.start_server(echo_once, "127.0.0.1", 0, ssl=tls)
        spare = msgspec.structs.replace(spare, port=listener.sockets[0].getsockname()[1])
    assert await client.ask() == b"hi\n"
    (session,) = client.sidecar.context.pool._live
    await client.route("backend", first.endpoint)
    session.core.blocked = True  # as when the peer reads nothing and its socket is full
    reader, writer = await client.dial()
    writer.write(b"one ")
    await eventually(lambda: stream_is_full(client))
    await client.route("backend", first.endpoint, spare)
    session.kill(StreamClosed("it was lost"))
    writer.write(b"two\n")
    async with asyncio.timeout(WAIT_S):
        assert await reader.readline() == b"one two\n"
    await hang_up(writer)
    if listener is not None:
        listener.close()


async def echo_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await echo_all(reader, writer)
    writer.close()


async def echo_all(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()


def stream_is_full(member: Member) -> bool:
    """Whether the member's one call has something that its instance does not take."""
    connections = member.sidecar.upstreams.by_name["backend"].connections
    return any(isinstance(each, TcpCall) and each._stream_full for each in connections)


@pytest.mark.parametrize("sent", [False, True])
@with_mesh
async def test_an_unsent_request_is_retried_elsewhere_whatever_its_method(mesh: Mesh, sent: bool) -> None:
    """As a connection is. One that was sent may have been served."""
    apps = [HttpApp(answer=simple(b"b%d" % number)) for number in (1, 2)]
    client, first, _ = await mesh.pair(apps[0].handle)
    other = await mesh.member("backend", "backend-2", port=(await mesh.app(apps[1].handle)).port)
    await other.allow("web")
    await client.route("backend", first.endpoint, protocol="http")
    session = await client.sidecar.context.pool.connect(key_of(first.endpoint))
    assert isinstance(session, MuxSession)
    session.core.blocked = True
    reader, writer = await client.dial()
    writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\n\r\nbody")
    await eventually(lambda: bool(session.core.waiting))
    (stream,) = session.core.streams.values()
    stream.data_sent = sent
    await client.route("backend", first.endpoint, other.endpoint, protocol="http")
    session.kill(StreamClosed("it was lost"))
    async with asyncio.timeout(WAIT_S):
        head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 502 " if sent else b"HTTP/1.1 200 ")
    assert [(seen.method, seen.body) for seen in apps[1].seen] == ([] if sent else [("POST", b"body")])
    assert apps[0].seen == []
    await hang_up(writer)


@with_mesh
async def test_buffering_for_a_slow_third_party_peer_stays_small_after_a_backlog(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the app sends before the handshake is over goes out in one piece, and may fill the connection."""
    client, server, _ = await mesh.pair()
    leaf = mesh.ca.leaf("backend", "backend-1")
    tls = context(leaf, mesh.ca.root_pem, server=True)
    loop = asyncio.get_running_loop()
    made: list[Narrow] = []

    class Narrow(NonMuxChannel):
        """Its kernel takes little."""

        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            made.append(self)
            self.room(4096)

        def room(self, size: int) -> None:
            fd = self.transport._tcp._fd  # type: ignore[attr-defined]
            with_socket(fd, lambda sock: sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size))

    monkeypatch.setattr(pool, "NonMuxChannel", Narrow)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    await client.route("backend", msgspec.structs.replace(server.endpoint, port=listener.getsockname()[1]))
    sent = bytes(range(256)) * (20 * 4096)  # more than the kernel takes on the way
    with socket.create_connection(("127.0.0.1", client.ports.upstreams["backend"])) as app:
        app.setblocking(False)
        sending = asyncio.create_task(loop.sock_sendall(app, sent))
        await eventually(lambda: bool(client.sidecar.upstreams.by_name["backend"].connections))
        call = call_of(client)
        await eventually(lambda: call._paused)
        sock, _ = await loop.sock_accept(listener)
        reading = asyncio.Event()
        received = bytearray()

        async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            cast(asyncio.Transport, writer.transport).pause_reading()
            await reading.wait()
            cast(asyncio.Transport, writer.transport).resume_reading()
            while data := await reader.read(1 << 20):
                received.extend(data)
            writer.close()

        serving: list[asyncio.Task[None]] = []
        await loop.connect_accepted_socket(
            lambda: asyncio.StreamReaderProtocol(
                asyncio.StreamReader(), lambda r, w: serving.append(asyncio.create_task(take(r, w)))
            ),
            sock,
            ssl=tls,
        )
        transport = cast(TcpTransport, call.app.transport)
        await eventually(lambda: sending.done() or (bool(made) and made[0].joined and not transport.is_reading()))
        assert not sending.done()
        assert made[0].transport.get_write_buffer_size() < 1 << 20  # type: ignore[attr-defined]
        made[0].room(1 << 20)
        reading.set()
        await asyncio.wait_for(sending, 30)
        app.shutdown(socket.SHUT_WR)
        await eventually(lambda: len(received) == len(sent), 30)
        assert received == sent
        await asyncio.gather(*serving)
    listener.close()


@pytest.mark.parametrize("protocol", ["http", "grpc", "tcp"])
@with_mesh
async def test_a_caller_can_send_only_a_little_while_the_local_app_is_being_connected(
    mesh: Mesh, protocol: str
) -> None:
    """An app that does not take connections for now must not make us hold what its callers have to say meanwhile."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        address = full.getsockname()
        held = [await filled(address) for _ in range(2)]
        server = await mesh.member("backend", "backend-1", port=address[1])
        await server.allow("web")
        me = server.sidecar.config.self
        assert me is not None
        config = {"local_connect_timeout_ms": 60_000}
        await server.push(self=msgspec.structs.replace(me, protocol=protocol, config=config))
        tls = context(mesh.ca.leaf("web", "web-1"), mesh.ca.root_pem)
        _, writer = await asyncio.open_connection("127.0.0.1", server.ports.public_port, ssl=tls)
        size = 32 << 20
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))
        public = server.sidecar._mesh
        assert public is not None
        await eventually(lambda: bool(server.sidecar._inbound.live.all))
        (caller,) = public.callers
        transport = cast(TlsTransport, caller.transport)
        await eventually(lambda: caller.received > size or not transport.is_reading())
        assert caller.received < 1 << 20
        # It goes on when the app does.
        for each in held:
            each.close()
        full.listen(16)
        full.setblocking(False)
        taken: list[socket.socket] = []
        received = 0
        async with asyncio.timeout(60):
            while received < size:
                sock, _ = await loop.sock_accept(full)
                taken.append(sock)
                while part := await loop.sock_recv(sock, 1 << 20):
                    received += len(part)
                    if received >= size:
                        break
        for each in taken:
            each.close()
        writer.transport.abort()


async def filled(address: tuple[str, int]) -> socket.socket:
    """Begin to connect, and wait no longer than it takes the kernel to queue it, if it does."""
    sock = socket.socket()
    sock.setblocking(False)
    sock.connect_ex(address)
    await asyncio.sleep(0)
    return sock


@with_mesh
async def test_the_shared_timeout_clock_survives_a_failing_callback(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client, _, _ = await mesh.pair()
    ticks: list[float] = []

    async def fail(now: float, *, sweep: bool) -> None:
        ticks.append(now)
        raise RuntimeError("a bug")

    monkeypatch.setattr(client.sidecar, "_tick", fail)
    await eventually(lambda: len(ticks) > 1)
    assert "the job timers failed" in caplog.text


@pytest.mark.parametrize("wrong", ["data", "end"])
@with_mesh
async def test_a_frame_before_admission_ends_only_that_stream(mesh: Mesh, wrong: str) -> None:
    """The stream is given up, so it must not stay open, and what comes on it still is not the next attempt's."""
    client, server, _ = await mesh.pair()
    await server.allow("web")
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    bad = msgspec.structs.replace(server.endpoint, port=listener.getsockname()[1], service_id="backend-0")
    tls = context(mesh.ca.leaf("backend", "backend-0"), mesh.ca.root_pem, server=True, alpn=(ALPN,))
    poller, streams = Poller(), list[MuxStream]()

    def forget(session: MuxSession, error: Exception | None) -> None:
        pass

    def admit(session: MuxSession, stream: MuxStream) -> None:
        streams.append(stream)

    session = MuxSession(
        identity=Identity("web", "web-1", "", mesh.ca.trust_domain, "dc1"),
        name="web",
        acceptor=admit,
        on_lost=forget,
        poller=poller,
    )
    transport = TlsTransport(poller, session, tls, server=True)
    await client.route("backend", bad)
    reader, writer = await client.dial()
    sock, address = await asyncio.get_running_loop().sock_accept(listener)
    transport.accepted(sock.detach(), address)
    await eventually(lambda: bool(streams))
    await client.route("backend", bad, server.endpoint)
    (stream,) = streams
    if wrong == "data":
        stream.write(b"nobody asked")
        stream.write(b"and again")
    else:
        stream.write_eof()
    await eventually(lambda: stream.closed)
    stream.accept()
    writer.write(b"hi\n")
    async with asyncio.timeout(WAIT_S):
        assert await reader.readline() == b"hi\n"
    (ours,) = [each for each in client.sidecar.context.pool._live if each.identity.instance == "backend-0"]
    assert not ours.core.streams
    await hang_up(writer)
    session.kill(StreamClosed("over"), frames.NORMAL)
    listener.close()
    poller.close()


def upload(port: int, size: int) -> bytes:
    """Send an upload and then read the answer, as HTTP libraries do."""
    answer = b""
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(b"POST / HTTP/1.1\r\nHost: b\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))
        with contextlib.suppress(ConnectionError):
            while data := sock.recv(65536):
                answer += data
    return answer


@pytest.mark.parametrize("protocol", ["tcp", "http"])
@with_mesh
async def test_a_client_reads_why_its_upload_is_refused(mesh: Mesh, protocol: str) -> None:
    """The app answers at the head and closes, with the rest unread: a reset follows its answer."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 401 Unauthorized\r\nConnection: close\r\nContent-Length: 6\r\n\r\nlog in")
        await writer.drain()

    client, server, _ = await mesh.pair(refuse)
    await server.push(self=msgspec.structs.replace(server.sidecar.config.self, protocol=protocol))
    await client.route("backend", server.endpoint, protocol=protocol)
    for _ in range(4):
        answer = await asyncio.to_thread(upload, client.ports.upstreams["backend"], 3 << 20)
        assert answer.startswith(b"HTTP/1.1 401 "), answer
        assert answer.endswith(b"log in")
