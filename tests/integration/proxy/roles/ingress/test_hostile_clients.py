"""Slow, greedy or numerous ingress clients are limited, and do not affect others."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from proxy.clusters.external.tls import unverified_context
from proxy.http.h2.frames import PREFACE
from proxy.limits.fair_shares import FairShares, client_of
from proxy.listeners import ingress_upstream, slow_clients
from proxy.listeners.ingress import IngressListener
from proxy.net.memory_budget import ProcessMemory
from raftstate.model.proxy.sidecar import GatewayListener
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Gateway, Mirror, certificate_for, gateway, https, to_all
from tests.support.http.http2_cases import (
    ACK,
    CUT,
    PING,
    SETTINGS,
    data,
    headers,
    literal,
    priority,
    settings,
    string,
    window,
)
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

BIG = bytes(48 * 1024 * 1024)
"""More than sockets hold."""


class Site(Mirror):
    """An app that has something big, too."""

    def do_GET(self) -> None:
        if self.path == "/big":
            with suppress(ConnectionError):
                self.answer(200, BIG)
        else:
            self._answer()


@pytest.fixture
async def edge(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Gateway]:
    """A plain listener whose times are short."""
    monkeypatch.setattr(ingress_upstream, "HEAD_TIMEOUT_S", 0.3)
    monkeypatch.setattr(ingress_upstream, "IDLE_TIMEOUT_S", 0.3)
    with serving_http(Site) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh) as edge:
                await edge.serve({("http-route", "site"): to_all("site")}, {"site": site})
                yield edge


async def answer(edge: Gateway, sent: bytes) -> bytes:
    """Return what a client gets that sends this and no more, until the gateway ends the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    writer.write(sent)
    async with asyncio.timeout(15):
        got = b""
        with suppress(ConnectionError):
            while data := await reader.read(65536):
                got += data
    writer.close()
    return got


@pytest.mark.slow
async def test_slow_heads_idle_connections_and_huge_heads_are_closed(edge: Gateway) -> None:
    assert b" 408 " in await answer(edge, b"GET / HTTP/1.1\r\nHost: a")
    assert b" 431 " in await answer(edge, b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"x" * 100_000)
    for silent in (b"", b"P", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"):
        began = time.monotonic()
        await answer(edge, silent)
        assert time.monotonic() - began < 14, silent
    await eventually(lambda: not edge.member.sidecar.upstreams.live_calls())


@pytest.mark.parametrize(
    "head",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a b\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: user@a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nHost: a:1\r\n\r\n",
    ],
)
async def test_ambiguous_requests_are_rejected(edge: Gateway, head: bytes) -> None:
    assert (await answer(edge, head)).split()[1] in (b"400", b"405")


def test_a_client_gets_no_more_than_remains_for_others() -> None:
    shares = FairShares(8)
    assert [shares.acquire("a") for _ in range(6)].count(True) == 4
    assert [shares.acquire("b") for _ in range(4)].count(True) == 2
    assert shares.acquire("c")
    assert not shares.acquire("a")
    shares.release("a")
    shares.release("a")
    assert shares.acquire("b")
    assert client_of("2001:db8::1") == client_of("2001:db8::ffff:1") != client_of("2001:db8:0:1::1")
    assert client_of("::ffff:10.0.0.1") == "10.0.0.1"


@pytest.mark.external
async def test_one_address_cannot_take_all_connections_or_requests(
    edge: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.listeners.ingress.FAIR_SHARE_THRESHOLD", 4)
    side: IngressListener
    (side,) = edge.member.sidecar.roles.ingress.listeners.values()
    side._connections.total = 16
    pairs = [await asyncio.open_connection("127.0.0.1", edge.port) for _ in range(14)]
    await eventually(lambda: edge.member.sidecar.upstreams.live_calls() <= 9)
    for _, writer in pairs:
        writer.close()
    await eventually(lambda: not edge.member.sidecar.upstreams.live_calls())
    edge.member.sidecar.upstreams.by_name["web"]._settings.client_requests.total = 0
    for version in ("--http1.1", "--http2-prior-knowledge"):
        assert (await edge.curl("/", version))[0] == 429


GET, HOST = b"\x82\x86", b"\x01" + string(b"a")
BEGIN = PREFACE + SETTINGS + ACK
SLOW_BODY = {
    "HTTP/1.1": b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 100000\r\n\r\n",
    "HTTP/2": BEGIN + headers(CUT + b"\x04" + string(b"/") + HOST + literal(b"content-length", b"100000")),
}
BIG_ASKED = {
    "HTTP/1.1": b"GET /big HTTP/1.1\r\nHost: a\r\n\r\n",
    "HTTP/2": BEGIN + headers(GET + b"\x04" + string(b"/big") + HOST, end=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("version", SLOW_BODY)
async def test_a_slow_body_times_out(edge: Gateway, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_clients, "MIN_RATE_WINDOW_S", 0.5)
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    writer.write(SLOW_BODY[version])
    reading = asyncio.create_task(ended(reader))
    async with asyncio.timeout(15):
        while not reading.done():
            writer.write(b"x" if version == "HTTP/1.1" else data(b"x"))
            await asyncio.wait({reading}, timeout=0.05)
    writer.close()
    assert refusals(edge, "slow-client") == 1


@pytest.mark.slow
@pytest.mark.parametrize("version", BIG_ASKED)
async def test_an_unread_response_times_out(edge: Gateway, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_clients, "MIN_RATE_WINDOW_S", 0.5)
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    writer.write(BIG_ASKED[version])
    await eventually(lambda: refusals(edge, "slow-client") == 1)
    assert await ended(reader) < len(BIG)
    writer.close()


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("version", BIG_ASKED)
async def test_a_steady_reader_is_neither_too_slow_nor_idle(
    version: str, secure: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingress_upstream, "HEAD_TIMEOUT_S", 0.5)
    monkeypatch.setattr(ingress_upstream, "STREAM_IDLE_TIMEOUT_S", 3.0)
    monkeypatch.setattr(slow_clients, "MIN_RATE_WINDOW_S", 0.9)
    monkeypatch.setattr(slow_clients, "MIN_RATE_BYTES", 10_000)
    wide_open = settings((4, 1 << 30)) + window(1 << 30, 0) if version == "HTTP/2" else b""

    def read_steadily(port: int) -> int:
        """Read far less in 5 s than the gateway's kernel must send before the socket is writable again."""
        with socket.socket() as raw:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16384)
            raw.settimeout(15)
            raw.connect(("127.0.0.1", port))
            context = unverified_context()
            context.set_alpn_protocols([version.lower().replace("http/2", "h2")])
            with context.wrap_socket(raw) if secure else raw as sock:
                sock.sendall(BIG_ASKED[version] + wide_open)
                slow_until, size = time.monotonic() + 5, 0
                while size < len(BIG) and (chunk := sock.recv(4096 if time.monotonic() < slow_until else 1 << 20)):
                    size += len(chunk)
                    time.sleep(0.04 if time.monotonic() < slow_until else 0)
                return size

    with serving_http(Site) as port:
        async with Mesh() as mesh, gateway(mesh, secure=secure) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            listener = https(certificate_for("a")) if secure else GatewayListener()
            await edge.serve({("http-route", "site"): to_all("site")}, {"site": site}, listener)
            assert await asyncio.to_thread(read_steadily, edge.port) >= len(BIG)


@pytest.mark.external
async def test_the_client_with_the_most_buffered_data_is_dropped_when_memory_is_low(
    edge: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.listeners.slow_clients.CLIENT_WAIT_S", 0.0)
    pairs = [await asyncio.open_connection("127.0.0.1", edge.port) for _ in range(8)]
    for _, writer in pairs:
        writer.write(BIG_ASKED["HTTP/2"])
    service = edge.member.sidecar.upstreams.by_name["web"]
    memory = service.cluster.memory

    def all_wait() -> bool:
        return len(service.connections) == len(pairs) and all(
            one.codec is not None and one.codec.waiting_for_client(time.monotonic()) for one in service.connections
        )

    await eventually(all_wait)  # no more is buffered

    def cut() -> bool:
        ProcessMemory(max(memory.used * 2, 2) - 1).share([memory])  # a little more than half of it is in use
        return refusals(edge, "client-holds-memory") > 0

    await eventually(cut)
    ProcessMemory().share([memory])
    for _, writer in pairs:
        writer.close()
    assert (await edge.curl("/", "--http2-prior-knowledge"))[0] == 200


@pytest.mark.external
@pytest.mark.parametrize(
    "frame",
    [PING, SETTINGS, priority(3, 0), window(1, 0), data(stream=1)],
    ids=["pings", "settings", "priorities", "windows", "empty data"],
)
async def test_a_flood_of_useless_frames_closes_the_connection(edge: Gateway, frame: bytes) -> None:
    begun = BEGIN + headers(CUT + b"\x04" + string(b"/") + HOST)
    goaway = (await answer(edge, begun + frame * 5000)).rpartition(b"\0\0\x08\x07\0\0\0\0\0")[2]
    assert goaway[4:8] == b"\0\0\0\x0b", "ENHANCE_YOUR_CALM"
    assert (await edge.curl("/", "--http2-prior-knowledge"))[0] == 200


async def ended(reader: asyncio.StreamReader) -> int:
    """Read to the end of a connection, and return how much came."""
    got = 0
    with suppress(ConnectionError):
        while piece := await reader.read(1 << 20):
            got += len(piece)
    return got


def refusals(edge: Gateway, reason: str) -> float:
    """Return how often a gateway has refused for this reason."""
    counted = edge.member.sidecar.metrics.snapshot().counters
    return sum(value for _, labels, value in counted if ("reason", reason) in labels)
