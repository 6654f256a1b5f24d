"""Taps on the servers: each reader gets every call once, from whichever server has it."""

import asyncio

import msgspec
import pytest

from node.backend.protocol.reports import AgentTraffic, ReadTap, Report, ReportCalls, TapReply, TapRequest
from node.errors import Busy, Unreachable
from node.server.traffic import mesh_taps
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.model.proxy.traffic import Tap, TappedCall
from raftstate.model.wire import to_msgpack
from tests.support.promises import PATIENCE_S

API = Tap("1", "api")


def call(path: str, service: str = "api") -> TappedCall:
    return TappedCall(path, "web", "web-1", service, "x", "http/1.1", "GET", path, 200, "app", 1.0)


def params(request: TapRequest) -> ReadTap:
    return ReadTap(to_msgpack(request))


async def test_calls_from_all_servers_are_read_once_and_agents_are_notified_immediately() -> None:
    async def ask(name: str, address: str, request: bytes, timeout_s: float) -> bytes:
        if name != "s2":
            raise Unreachable("away")
        return to_msgpack(await other.tap(ReadTap(**msgspec.msgpack.decode(request)[1])))

    other = MeshTraffic("s2", ask, tuple, tuple)
    asked = MeshTraffic("s1", ask, lambda: (("s1", ""), ("s2", ""), ("s3", "")), tuple)
    report = Report(to_msgpack(AgentTraffic()), "a")
    waiting = asyncio.ensure_future(other.report(report))
    await asyncio.sleep(0)
    reply = await asked.tap(params(TapRequest(API)))
    assert reply == TapReply((), {"s1": 0, "s2": 0})
    async with asyncio.timeout(PATIENCE_S):
        assert (await waiting).taps == (API,)
    await other.record_calls(ReportCalls(to_msgpack((call("/2"), call("/x", "db")))))
    await asked.record_calls(ReportCalls(to_msgpack((call("/1"),))))
    reply = await asked.tap(params(TapRequest(API, reply.after)))
    assert [each.path for each in reply.calls] == ["/1", "/2"]
    await other.record_calls(ReportCalls(to_msgpack((call("/3"),))))
    reply = await asked.tap(params(TapRequest(API, reply.after)))
    assert [each.path for each in reply.calls] == ["/3"]
    await other.close()
    await asked.close()


async def test_taps_expire_without_readers_and_are_limited_in_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_taps, "TAP_TTL_S", 0.01)
    monkeypatch.setattr(mesh_taps, "TAPS_MAX", 1)
    changes: list[int] = []
    taps = mesh_taps.Taps(lambda: changes.append(len(taps.active())))
    taps.read(API, 0)
    with pytest.raises(Busy):
        taps.read(Tap("2", "api"), 0)
    async with asyncio.timeout(PATIENCE_S):
        while taps.active():  # noqa: ASYNC110 - the timer under test
            await asyncio.sleep(0.005)
    assert changes == [1, 0]
    taps.close()


async def test_only_the_last_calls_are_kept_for_a_slow_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    taps = mesh_taps.Taps(lambda: None)
    taps.read(API, 0)
    taps.record([call(f"/{number}") for number in range(mesh_taps.CALLS_MAX + 10)])
    calls, last = taps.read(API, 0)
    assert (len(calls), calls[-1].path) == (mesh_taps.CALLS_MAX, f"/{mesh_taps.CALLS_MAX + 9}")
    assert taps.read(API, last) == ((), last)
    taps.close()
