"""Open connections keep working, or are drained, when the protocol of a service or a listener changes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import permutations

import h2.config
import h2.connection
import h2.events
import pytest
from msgspec.structs import replace

from proxy.listeners import ingress_upstream
from raftstate.model.proxy.sidecar import SidecarUpstream
from tests.support.gateways.ingress import PARENTS, listener_upstream
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import hang_up
from tests.unit.proxy.filters.stage import INGRESS, SIDECAR, Stage, stage

GOAWAY = 7


class Client:
    """One kept-alive connection."""

    def __init__(self, version: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.is_drained = False
        """Whether the proxy has sent GOAWAY or ``Connection: close``."""
        self._h2 = None
        if version != "http":
            self._h2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="ascii"))
            self._h2.initiate_connection()

    async def get(self) -> int:
        """Return the status of a request, which is sent before any pending GOAWAY is read."""
        async with asyncio.timeout(PATIENCE_S):
            return await (self._http1() if self._h2 is None else self._http2(self._h2))

    async def _http1(self) -> int:
        self.writer.write(b"GET /a HTTP/1.1\r\nHost: api\r\n\r\n")
        head = (await self.reader.readuntil(b"\r\n\r\n")).lower()
        await self.reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        self.is_drained = b"connection: close" in head
        return int(head[9:12])

    async def _http2(self, peer: h2.connection.H2Connection) -> int:
        headers = [(":method", "GET"), (":scheme", "http"), (":authority", "api"), (":path", "/a")]
        peer.send_headers(peer.get_next_available_stream_id(), headers, end_stream=True)
        status = 0
        while True:
            self.writer.write(peer.data_to_send())
            header = await self.reader.readexactly(9)
            frame = header + await self.reader.readexactly(int.from_bytes(header[:3]))
            if header[3] == GOAWAY:  # h2 would reject the frames of streams in flight after it
                self.is_drained = True
                continue
            for event in peer.receive_data(frame):
                if isinstance(event, h2.events.ResponseReceived):
                    status = int(dict(event.headers)[":status"])
                elif isinstance(event, h2.events.StreamEnded):
                    return status


@asynccontextmanager
async def connected(s: Stage) -> AsyncIterator[Client]:
    client = Client(s.version, *await asyncio.open_connection("127.0.0.1", s.port))
    try:
        yield client
    finally:
        await hang_up(client.writer)


async def declare(s: Stage, protocol: str) -> None:
    """Set the service's protocol at both proxies. A gateway gets the matching kind of listener and route."""
    await s.callee.push(self=replace(s.callee.sidecar.config.self, protocol=protocol))
    if s.role == INGRESS:
        kind, backends = "tcp" if protocol == "tcp" else "http", {"Services": [{"Name": "api"}]}
        entries = {
            ("service-defaults", "api"): {"Protocol": protocol},
            (f"{kind}-route", "api"): {"Parents": PARENTS, **(backends if kind == "tcp" else {"Rules": [backends]})},
        }
        spec = listener_upstream(s.port, entries, {"api": s.callee.endpoint}, protocol=kind)
    else:
        spec = SidecarUpstream("api", "api", "127.0.0.1", s.port, protocol, (s.callee.endpoint,))
    await s.caller.push(upstreams=(spec,))


@pytest.mark.parametrize("role", [SIDECAR, INGRESS])
@pytest.mark.parametrize(("version", "protocols"), [("http", "tcp http"), ("http2", "tcp http2 grpc")])
async def test_no_request_fails_and_intentions_still_apply(role: str, version: str, protocols: str) -> None:
    async with stage((role, version, version)) as s:
        for before, after in permutations(protocols.split(), 2):
            await declare(s, before)
            async with connected(s) as old:
                assert await old.get() == 200
                await declare(s, after)
                assert (await old.get(), old.is_drained) == (200, after == "tcp"), (before, after)
            async with connected(s) as new:
                assert (await new.get(), new.is_drained) == (200, False)
        await declare(s, version)
        async with connected(s) as old:
            assert await old.get() == 200
            await declare(s, "tcp")
            await s.intentions()
            seen = len(s.server.seen)
            assert await old.get() != 200
            assert len(s.server.seen) == seen


@pytest.mark.parametrize("role", [SIDECAR, INGRESS])
@pytest.mark.parametrize("version", ["http", "http2"])
async def test_a_connection_that_has_sent_nothing_yet_is_drained(role: str, version: str) -> None:
    async with stage((role, version, version)) as s, connected(s) as client:
        await eventually(lambda: s.caller.sidecar.upstreams.live_calls() == 1)
        await declare(s, "tcp")
        assert (await client.get(), client.is_drained) == (200, True)


@pytest.mark.parametrize("role", [SIDECAR, INGRESS])
@pytest.mark.parametrize("version", ["http", "http2"])
async def test_a_request_in_flight_finishes(role: str, version: str) -> None:
    async with stage((role, version, version)) as s, connected(s) as client:
        s.server.open.clear()
        response = asyncio.create_task(client.get())
        await eventually(lambda: bool(s.server.seen))
        await declare(s, "tcp")
        s.server.open.set()
        assert (await response, client.is_drained) == (200, True)


@pytest.mark.parametrize("version", ["http", "http2"])
async def test_a_gateway_follows_a_service_to_the_other_http_version(version: str) -> None:
    async with stage((INGRESS, version, "http")) as s, connected(s) as client:
        for protocol in ("http", "http2", "http", "http2" if version == "http" else "grpc"):
            s.server.protocol = protocol  # applies to new connections
            await declare(s, protocol)
            assert (await client.get(), client.is_drained) == (200, False), protocol


async def test_tcp_connections_do_not_bypass_the_routes_of_a_listener_that_became_http(monkeypatch) -> None:
    monkeypatch.setattr(ingress_upstream, "REMOVED_UPSTREAM_DRAIN_S", 0.0)
    async with stage((INGRESS, "http", "http")) as s:
        await declare(s, "tcp")
        async with connected(s) as client:
            assert await client.get() == 200
            await declare(s, "http")
            await eventually(lambda: s.caller.sidecar.upstreams.live_calls() == 0)
