"""An inbound HTTP filter between real sockets: client, filter, and an app that counts what reaches it."""

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from proxy.authz import Decision, Policy, Request, compile_policy
from proxy.channels.socket_channel import SocketChannel, dial_with_poller
from proxy.http.counters import HttpCounters
from proxy.http.options import HttpOptions
from proxy.net.acceptor import Acceptor
from proxy.net.channel import Channel
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport
from raftstate.model.rows.intention import Intention
from raftstate.model.values.identity import Identity
from tests.support.http.inbound import Caller, InboundHttp

WEB = Identity(service="web", instance="web-1", trust_domain="td.consul", datacenter="dc1")
OWN_URI = "spiffe://td.consul/ns/default/dc/dc1/svc/db"
ALLOW_ALL = compile_policy([], True)


@dataclass
class Seen:
    """One request as the app read it."""

    method: str
    target: str
    headers: list[tuple[str, str]]
    body: bytes = b""

    def header(self, name: str) -> list[str]:
        return [value for key, value in self.headers if key.lower() == name]


Answer = Callable[["App", Seen, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


def simple(body: bytes = b"ok", status: str = "200 OK", extra: str = "") -> Answer:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(f"HTTP/1.1 {status}\r\ncontent-length: {len(body)}\r\n{extra}\r\n".encode())
        if seen.method != "HEAD":
            writer.write(body)

    return answer


@dataclass
class App:
    """A small, strict, independent HTTP/1.1 server that validates what the filter sends."""

    answer: Answer = field(default_factory=simple)
    read_body: bool = True
    seen: list[Seen] = field(default_factory=list)
    connections: int = 0
    raw: bytearray = field(default_factory=bytearray)
    cut: int = 0
    """Connections that ended within a request."""
    port: int = 0
    writers: set[asyncio.StreamWriter] = field(default_factory=set)
    unread: bytes = b""

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self.writers.add(writer)
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                self.raw += head
                seen = parse_head(head)
                if self.read_body:
                    seen.body = await self.body(seen, reader)
                self.seen.append(seen)
                await self.answer(self, seen, reader, writer)
                await writer.drain()
        except asyncio.IncompleteReadError as error:
            self.cut += bool(error.partial)
        except ConnectionError:
            self.cut += 1
        finally:
            self.writers.discard(writer)
            writer.close()

    async def body(self, seen: Seen, reader: asyncio.StreamReader) -> bytes:
        if seen.header("transfer-encoding"):
            assert seen.header("transfer-encoding") == ["chunked"]
            assert not seen.header("content-length")
            body = b""
            while True:
                size = int((await reader.readuntil(b"\r\n")).strip(), 16)
                if not size:
                    break
                body += await reader.readexactly(size)
                assert await reader.readexactly(2) == b"\r\n"
            trailers = b""
            while (line := await reader.readuntil(b"\r\n")) != b"\r\n":
                trailers += line
            seen.headers += [("trailer:" + n, v) for n, v in parse_head(b"X X X\r\n" + trailers + b"\r\n").headers]
            return body
        lengths = seen.header("content-length")
        assert len(lengths) <= 1
        return await reader.readexactly(int(lengths[0])) if lengths else b""


def parse_head(head: bytes) -> Seen:
    start, *lines = head[:-4].split(b"\r\n") if not head.endswith(b"X X X\r\n\r\n") else [b"X X X"]
    method, target, _ = start.decode("latin-1").split(" ")
    pairs = [tuple(line.decode("latin-1").split(": ", 1)) for line in lines if line]
    assert all(len(pair) == 2 for pair in pairs), head
    return Seen(method, target, pairs)  # type: ignore[arg-type]


@dataclass
class Rig:
    http: InboundHttp
    app: App
    stats: HttpCounters
    port: int
    policy: Policy

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def exchange(self, data: bytes, *, pieces: int = 0, eof: bool = True) -> bytes:
        """Send ``data`` and EOF; return everything received."""
        reader, writer = await self.connect()
        try:
            if pieces:
                for at in range(0, len(data), pieces):
                    writer.write(data[at : at + pieces])
                    await asyncio.sleep(0)
            else:
                writer.write(data)
            if eof:
                writer.write_eof()
            return await asyncio.wait_for(reader.read(), 10)
        finally:
            writer.close()


def permissive(rig_policy: Callable[[], Policy]) -> Callable[[Request], Decision]:
    return lambda request: rig_policy().decide_request(WEB, "db", "db-1", request)


@contextlib.asynccontextmanager
async def rig(app: App | None = None, policy: Policy = ALLOW_ALL, **options: Any) -> AsyncIterator[Rig]:
    """Client -> filter -> app, on loopback."""
    app = app or App()
    server = await asyncio.start_server(app.handle, "127.0.0.1", 0)
    app.port = server.sockets[0].getsockname()[1]

    poller, dialed = Poller(), list[SocketChannel]()

    async def dial(peer: Channel) -> Channel:
        made = SocketChannel()
        dialed.append(made)
        made.peer = peer
        await dial_with_poller(poller, made, "127.0.0.1", app.port)
        return made

    stats = HttpCounters()
    options.setdefault("sweep_s", 0.02)
    http = InboundHttp(HttpOptions(service="db", **options), identifies_caller=True)
    made: Rig

    def accept(fd: int, address: tuple[Any, ...]) -> None:
        channel = SocketChannel()
        TcpTransport(poller, channel).accepted(fd, address)
        http.serve(channel, Caller(WEB, dial, permissive(lambda: made.policy), stats, "ab" * 32))

    sock = socket.create_server(("127.0.0.1", 0), backlog=4096)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(False)
    listener = Acceptor(poller, sock, accept)
    listener.start()
    made = Rig(http, app, stats, sock.getsockname()[1], policy)
    try:
        yield made
    finally:
        listener.close()
        server.close()
        await http.close()
        for writer in list(app.writers):
            writer.transport.abort()
        for channel in dialed:
            if hasattr(channel, "transport"):
                channel.transport.abort()
        await asyncio.sleep(0)
        poller.close()


def undated(data: bytes | bytearray) -> bytes:
    """Return responses without the date that the proxy has added."""
    return re.sub(rb"\r\ndate: [^\r]+ GMT(?=\r\n)", b"", bytes(data))


def policy_of(*intentions: Intention, default: bool = False) -> Policy:
    return compile_policy(intentions, default)
