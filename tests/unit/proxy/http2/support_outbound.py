"""An outbound HTTP/2 connection between an app and instances that a test plays."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from typing import Any

import h2.connection
import h2.events

from proxy.errors import ConnectFailed, StreamRefused
from proxy.http.h1.head import Field
from proxy.http.h2.head import RequestHead
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.http.options import HttpCounters, HttpOptions, OutboundOptions
from proxy.net.channel import Channel
from proxy.router.entry2 import OutboundHttp2
from tests.support.promises import PATIENCE_S
from tests.unit.proxy.http2.support_inbound import End, Sink


class Aim:
    """As a route may say it."""

    def __init__(self, **said: Any) -> None:
        self.request_timeout_s = 0.0
        self.idle_timeout_s = 0.0
        self.attempts_max = 0
        self.retry_statuses: frozenset[int] = frozenset()
        self.retry_grpc: frozenset[bytes] = frozenset()
        self.retry_resets = False
        for name, value in said.items():
            assert hasattr(self, name)
            setattr(self, name, value)

    def target(self, target: bytes) -> bytes:
        return b"/to" + target

    def request_fields(self, fields: list[Field]) -> list[Field]:
        return [*fields, (b"x-asked", b"1")]

    def response_fields(self, fields: list[Field]) -> list[Field]:
        return [*fields, (b"x-answered", b"1")]


class Lease:
    def __init__(self, fleet: Fleet, key: Hashable) -> None:
        self.fleet, self.key = fleet, key
        self.over = False
        fleet.live.append(self)

    def ready_connection(self) -> Http2UpstreamConnection | None:
        return self.fleet.links.get(self.key)

    async def connect(self) -> Http2UpstreamConnection:
        await asyncio.sleep(0)
        if self.key in self.fleet.down:
            raise ConnectFailed("refused", f"{self.key} is down")
        return self.fleet.links.setdefault(self.key, self.fleet.make(self.key))

    def failed(self, reason: str) -> None:
        self.fleet.failures.append((self.key, reason))

    def silent(self, reason: str) -> None:
        self.fleet.silences.append((self.key, reason))

    def answered(self, status: int) -> None:
        self.fleet.statuses.append((self.key, status))

    def refusal(self, refused: StreamRefused) -> tuple[int, str] | None:
        return (403, "denied") if refused.code == 1 else None

    def done(self) -> None:
        if not self.over:
            self.over = True
            self.fleet.live.remove(self)


class Fleet:
    """Instances ``a``, ``b``, …, picked in this order."""

    def __init__(self, keys: str, aim: Aim | None, far: type[End | Sink]) -> None:
        self.keys, self.said, self.far = keys, aim, far
        self.links: dict[Hashable, Http2UpstreamConnection] = {}
        self.ends: dict[Hashable, Any] = {}
        self.down: set[Hashable] = set()
        self.live: list[Lease] = []
        self.failures: list[tuple[Hashable, str]] = []
        self.silences: list[tuple[Hashable, str]] = []
        self.statuses: list[tuple[Hashable, int]] = []
        self.refusals: list[str] = []
        self.budget = 100
        self.retries = 0

    def make(self, key: Hashable) -> Http2UpstreamConnection:
        link = Http2UpstreamConnection(linger_s=0.01, on_end=lambda link, error: self.links.pop(key, None) and None)
        end = self.ends[key] = End(client=False) if self.far is End else Sink()
        link.attach(end)
        return link

    def route(self, head: RequestHead, client: Channel) -> Aim | None:
        return self.said

    def unavailable(self) -> str:
        return ""

    def pick(self, tried: set[Hashable], aim: object) -> Lease | None:
        key = next((key for key in self.keys if key not in tried), None)
        return None if key is None else Lease(self, key)

    def refused(self, reason: str) -> None:
        self.refusals.append(reason)

    def why_none(self, aim: object) -> str:
        return "there is none"

    def retried(self) -> None:
        self.retries += 1

    def may_retry(self) -> bool:
        self.budget -= 1
        return self.budget >= 0


class Setting:
    def __init__(self, keys: str, aim: Aim | None, far: type[End | Sink], **options: Any) -> None:
        self.fleet = Fleet(keys, aim, far)
        self.counters = HttpCounters()
        http = HttpOptions(service="db", sweep_s=0.01, **options)
        self.side = OutboundHttp2(OutboundOptions(http=http), self.fleet, self.counters)
        self.client: Any = End(client=True) if far is End else Sink()
        self.done = False

        def on_done() -> None:
            self.done = True

        self.side.serve(self.client, on_done)

    async def step(self) -> None:
        """Let all ends exchange what they have until nothing moves."""
        for _ in range(20):
            self.client.push()
            for end in list(self.fleet.ends.values()):
                end.push()
            await asyncio.sleep(0)

    async def request(self, *extra: tuple[str, str], method: str = "POST", end: bool = True) -> int:
        stream_id: int = self.client.conn.get_next_available_stream_id()
        headers = [(":method", method), (":scheme", "http"), (":authority", "db"), (":path", "/a"), *extra]
        self.client.conn.send_headers(stream_id, headers, end_stream=end)
        await self.step()
        return stream_id

    async def stopped(self) -> list[h2.events.StreamReset]:
        """Return the resets that the client got, the first of which comes a while after the response."""
        async with asyncio.timeout(PATIENCE_S):
            while not self.client.of(h2.events.StreamReset):
                await asyncio.sleep(0.005)
                await self.step()
        return self.client.of(h2.events.StreamReset)

    async def answer(self, key: str, status: str = "200", stream_id: int = 0) -> None:
        end = self.fleet.ends[key]
        stream_id = stream_id or end.of(h2.events.RequestReceived)[-1].stream_id
        end.conn.send_headers(stream_id, [(":status", status)], end_stream=True)
        await self.step()

    def statuses(self) -> list[str]:
        return [dict(event.headers)[":status"] for event in self.client.of(h2.events.ResponseReceived)]


@asynccontextmanager
async def setting(
    keys: str = "ab", aim: Aim | None = None, far: type[End | Sink] = End, **options: Any
) -> AsyncIterator[Setting]:
    made = Setting(keys, aim, far, **options)
    try:
        yield made
        assert made.side.in_flight == len(made.fleet.live)
        assert made.side.pending == 0
    finally:
        await made.side.close()
        assert made.fleet.live == []
