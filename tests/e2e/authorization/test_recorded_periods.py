"""What a real sidecar records across changes of protocol and mode, and which requests belong to a period."""

import asyncio
import time
from typing import Any

import pytest
from msgspec.structs import replace

from node.backend.protocol.reports import AgentTraffic
from node.observability.traffic.call_memory import merged_pair
from node.observability.traffic.ledger import Ledger
from node.observability.traffic.merge import seen_pair
from node.observability.traffic.simulate import Evidence, simulated
from node.server.traffic.call_record import CallRecord
from raftstate.model.proxy.traffic import SidecarTraffic
from raftstate.model.rows.intention import AUDIT, RECORD, HTTPMatch, Intention, Permission
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.timing.loops import with_mesh

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """The response to ``/stream`` never ends."""
    while head := await reader.readuntil(b"\r\n\r\n"):
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (b"/stream" in head))


async def get(connection: Connection, path: str) -> Connection:
    reader, writer = connection
    writer.write(f"GET {path} HTTP/1.1\r\nHost: backend\r\n\r\n".encode())
    async with asyncio.timeout(PATIENCE_S):
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
    return connection


async def declare(server: Member, protocol: str) -> None:
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=replace(me, protocol=protocol))


async def moment() -> float:
    """Return a time that differs from those before and after it, also in the API's milliseconds."""
    await asyncio.sleep(0.002)
    now = time.time()
    await asyncio.sleep(0.002)
    return now


class Observer:
    """The agent and the server of a sidecar."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._ledger = Ledger()
        self._record = CallRecord(None, tuple, None)  # type: ignore[arg-type]
        self._report = AgentTraffic()

    def report(self) -> int:
        """Pass a report on, and return the number of open connections."""
        self._ledger.record("backend-1", "backend", SidecarTraffic(1.0, self._member.sidecar.report().traffic), 0.0)
        self._report = AgentTraffic(self._ledger.rows(time.time()))
        self._record.on_report("node", self._report)
        return sum(pair.active for pair in self._report.pairs)

    def effects(self, path: str, since: float = 0.0) -> list[Any]:
        """Predict the effects of allowing just one path."""
        part = self._record.part([("node", self._report)], None, None, with_paths=True)
        pair = seen_pair(merged_pair(part.pairs[0], part.pairs[-1]), is_open=bool(part.open))
        only = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(path_exact=path)),))
        rows = simulated([pair], ([], True), ([only], True), Evidence(since=since))
        return [(row.effect, row.path) for row in rows]


@pytest.mark.parametrize("mode", [RECORD, AUDIT])
@pytest.mark.parametrize("reports_between", [False, True])
@with_mesh
async def test_calls_before_the_protocol_is_declared_are_unknown(
    mesh: Mesh, mode: str, reports_between: bool
) -> None:
    client, server, _ = await mesh.pair(app)
    observer = Observer(server)
    await server.push(mode=mode)
    await hang_up((await get(await client.dial(), "/undeclared"))[1])
    await eventually(lambda: not server.sidecar.roles.sidecar.inbound.live.all)
    if reports_between:
        observer.report()
    await declare(server, "http")
    since = await moment()
    await hang_up((await get(await client.dial(), "/declared"))[1])
    observer.report()
    assert observer.effects("/declared") == [("depends", "")]
    assert observer.effects("/declared", since) == []


@with_mesh
async def test_a_connection_from_before_the_protocol_is_unknown_until_it_closes(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair(app)
    observer = Observer(server)
    await server.push(mode=RECORD)
    old = await get(await client.dial(), "/undeclared")
    await declare(server, "http")
    observer.report()
    since = await moment()
    new = await get(await client.dial(), "/declared")
    observer.report()
    assert observer.effects("/declared", since) == [("depends", "")]
    await hang_up(old[1])
    await eventually(lambda: observer.report() == 1)
    assert observer.effects("/declared", since) == [("depends", "")]
    since = await moment()
    await get(new, "/declared")
    observer.report()
    assert observer.effects("/declared", since) == []
    await hang_up(new[1])


@with_mesh
async def test_a_period_skips_finished_requests_but_not_those_in_flight(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair(app)
    observer = Observer(server)
    await declare(server, "http")
    await server.push(mode=RECORD)
    stream = await get(await client.dial(), "/stream")
    observer.report()
    assert observer.effects("/health", await moment()) == [("cut", "/stream")], "it is the caller's only request"
    kept_alive = await get(await client.dial(), "/invoices")
    since = await moment()
    await get(kept_alive, "/health")
    observer.report()
    assert observer.effects("/health", since) == [("cut", "/stream")]
    stream[1].transport.abort()
    server.sidecar.roles.sidecar.inbound.terminate_all("the test closes them")
    await eventually(lambda: observer.report() == 0)
    assert observer.effects("/health", since) == [("cut", "/stream")], "it has ended within the period"
    since = await moment()
    later = await get(await client.dial(), "/health")
    observer.report()
    assert observer.effects("/health", since) == []
    assert observer.effects("/other", since + 3600) == [], "an idle connection has no request"
    await hang_up(kept_alive[1])
    await hang_up(later[1])
