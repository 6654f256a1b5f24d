"""A peer that floods an HTTP/2 connection, and what it costs."""

import asyncio
import struct
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from hpack import Encoder

from proxy.authz import Decision, Request
from proxy.http.counters import HttpCounters
from proxy.http.h2.downstream import Http2Connection
from proxy.http.h2.frames import PREFACE, frame
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel, Data
from tests.support.http.http2_cases import ACK, SETTINGS
from tests.support.http.inbound import Caller, InboundHttp2
from tests.unit.proxy.http.h2.support_inbound import ALLOWED, WEB
from tests.unit.proxy.http.h2.support_outbound import Fleet, OutboundSide

READ_BYTES = 16 * 1024
"""What the floods send at once."""


WIDE = frame(8, 0, 0, struct.pack(">L", 1 << 30))


FIELDS = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"db"), (b":path", b"/a")]


ASKED = Encoder().encode(FIELDS, huffman=False)
"""It adds an entry to the other end's table, and needs none there."""


class Far:
    """The far end of a channel: it counts what it gets, by kind of frame."""

    def __init__(self) -> None:
        self.peer: Channel = self
        self.bytes = 0
        self.frames: Counter[int] = Counter()
        self.codes: list[int] = []
        """Of the GOAWAYs."""
        self.resets: list[tuple[int, int]] = []
        """Stream and code."""
        self.blocks: list[tuple[int, bytes]] = []
        """Stream and header block, as far as it came in HEADERS."""
        self.latest = self.data = b""
        self.sizes: list[int] = []
        """Of the frames."""
        self.ended = self.aborted = False
        self._rest = b""

    def write(self, data: Data) -> None:
        self.bytes += len(data)
        self.latest = bytes(data)
        self._rest += self.latest
        self._rest = self._rest.removeprefix(PREFACE)
        while len(self._rest) >= 9:
            size, kind = int.from_bytes(self._rest[:3], "big"), self._rest[3]
            stream_id, payload = int.from_bytes(self._rest[5:9], "big"), self._rest[9 : 9 + size]
            self.frames[kind] += 1
            if kind == 7:
                self.codes.append(int.from_bytes(payload[4:8], "big"))
            elif kind == 3:
                self.resets.append((stream_id, int.from_bytes(payload, "big")))
            elif kind == 1:
                self.blocks.append((stream_id, payload))
            elif kind == 0:
                self.data += payload
            self.sizes.append(size)
            self._rest = self._rest[9 + size :]

    def write_eof(self) -> None:
        self.ended = True

    def abort(self, error: Exception | None = None) -> None:
        self.aborted = True

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...

    @property
    def over(self) -> bool:
        return self.ended or self.aborted


class Victim:
    """A side with one client and one connection beyond it, to an app or an instance, on which one request went."""

    def __init__(self, side: InboundHttp2 | OutboundSide, connection: Http2Connection, *ends: Far) -> None:
        self.side, self.connection = side, connection
        self.client, self.far = ends
        self._next = 1

    def send(self, data: bytes) -> None:
        """Send bytes as a client, some at once, until the connection is over."""
        for at in range(0, len(data), READ_BYTES):
            if self.client.over:
                return
            self.client.peer.write(data[at : at + READ_BYTES])

    def requests(self, count: int, *, after: bytes = b"", kind: int = 3, flags: int = 0, end: bool = True) -> bytes:
        """Return so many requests, each followed by a frame of ``kind`` with ``after`` in it."""
        made = []
        for _ in range(count):
            made.append(frame(1, 5 if end else 4, self._next, ASKED))
            if after:
                made.append(frame(kind, flags, self._next, after))
            self._next += 2
        return b"".join(made)

    @property
    def under_way(self) -> int:
        return len(self.connection._exchanges)


@asynccontextmanager
async def staged(direction: str, decision: Decision = ALLOWED, **options: Any) -> AsyncIterator[Victim]:
    """A side to which nothing was said yet."""
    client, far = Far(), Far()
    http = HttpOptions(service="db", sweep_s=0.01, **options)
    side: InboundHttp2 | OutboundSide
    if direction == "inbound":

        async def dial(peer: Channel) -> Channel:
            far.peer = peer
            return far

        def decide(request: Request) -> Decision:
            return decision

        side = InboundHttp2(http)
        connection: Http2Connection = side.serve(client, Caller(WEB, dial, decide, HttpCounters()))
    else:
        fleet = Fleet("a" if decision is ALLOWED else "", Far)  # type: ignore[arg-type]
        if decision is ALLOWED:
            link = Http2UpstreamConnection(
                settings_timeout_s=http.settings_timeout_s,
                on_end=lambda link, error: fleet.links.clear(),
            )
            fleet.links["a"], fleet.ends["a"] = link, far
            link.attach(far)
        side = OutboundSide(http, fleet)
        connection = side.serve(client)
    victim = Victim(side, connection, client, far)
    try:
        yield victim
    finally:
        connection.terminate()
        assert side.memory.used == 0
        assert victim.under_way == 0
        await side.close()


async def turns() -> None:
    """Let the connection to the app be made."""
    for _ in range(5):
        await asyncio.sleep(0)


@asynccontextmanager
async def attacked(direction: str, decision: Decision = ALLOWED, **options: Any) -> AsyncIterator[Victim]:
    """One with which all was well until now."""
    async with staged(direction, decision, **options) as victim:
        victim.send(PREFACE + SETTINGS + ACK + WIDE + victim.requests(1))
        await turns()
        if decision is ALLOWED:
            assert victim.far.frames[1] == 1
            victim.far.peer.write(SETTINGS + ACK + WIDE + frame(1, 5, 1, b"\x88"))
        assert victim.under_way == 0
        assert victim.client.frames[1] == 1
        yield victim


both = pytest.mark.parametrize("direction", ["inbound", "outbound"])
