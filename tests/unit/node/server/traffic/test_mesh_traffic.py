"""Live traffic on a server: report scheduling, and aggregation across servers."""

import asyncio

import msgspec
import pytest

from node.backend.protocol.reports import AgentTraffic, GetBreakdown, GetTraffic, PairTraffic, Report, SidecarState
from node.errors import BadRequest, Unreachable
from node.server.traffic import mesh_traffic
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.model.wire import to_msgpack
from tests.support.promises import PATIENCE_S


def report(node: str, calls: int) -> Report:
    pairs = (PairTraffic("web", "api", calls=calls, calls_per_s=1.0, last_call=1.0),)
    sidecars = (SidecarState("api", f"api-{node}", True),)
    return Report(to_msgpack(AgentTraffic(pairs, sidecars)), node)


async def test_a_pending_report_is_answered_as_soon_as_there_is_a_viewer() -> None:
    mesh = MeshTraffic("s1", nobody, lambda: (), lambda: ("a", "b"))
    waiting = asyncio.ensure_future(mesh.report(report("a", 1)))
    await asyncio.sleep(0)
    assert not waiting.done()
    found = await mesh.traffic(GetTraffic())
    assert found["Pairs"][0]["Calls"] == 1
    assert found["Silent"] == ["b"]
    async with asyncio.timeout(PATIENCE_S):
        wanted = await waiting
    assert wanted.every_s == mesh_traffic.WATCHED_INTERVAL_S
    await mesh.close()


async def nobody(name: str, address: str, request: bytes, timeout_s: float) -> bytes:
    raise Unreachable(f"{name} is away")


async def test_an_agents_newest_report_wins_on_any_server(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = (MeshTraffic(name, nobody, lambda: (), lambda: ()) for name in ("s1", "s2"))

    async def ask(name: str, address: str, request: bytes, timeout_s: float) -> bytes:
        if name == "s3":
            raise Unreachable("s3 is away")
        return to_msgpack(await second.traffic(GetTraffic(own=True)))

    asker = MeshTraffic("s1", ask, lambda: (("s1", "x"), ("s2", "y"), ("s3", "z")), lambda: ("moved", "stays"))
    held = [asyncio.ensure_future(asker.report(report("moved", 5)))]
    await asyncio.sleep(0.01)
    held += [asyncio.ensure_future(second.report(report(node, 7))) for node in ("moved", "stays")]
    await asyncio.sleep(0)
    found = await asker.traffic(GetTraffic())
    assert found["Pairs"][0]["Calls"] == 14
    assert [each["Node"] for each in found["Sidecars"]] == ["moved", "stays"]
    assert found["Silent"] == []
    monkeypatch.setattr(mesh_traffic, "STALE_AFTER_S", 0.0)
    monkeypatch.setattr(mesh_traffic, "CACHE_TTL_S", 0.0)
    later = MeshTraffic("s1", ask, lambda: (("s2", "y"),), lambda: ("moved", "stays"))
    found = await later.traffic(GetTraffic())
    assert (found["Sidecars"], found["Silent"]) == ([], ["moved", "stays"])
    assert (found["Pairs"][0]["Calls"], found["Pairs"][0]["CallsPerSecond"]) == (14, 0.0), "the past is remembered"
    for each in held:
        each.cancel()
    for mesh in (first, second, asker, later):
        await mesh.close()


async def test_a_malformed_report_is_refused() -> None:
    mesh = MeshTraffic("s1", nobody, lambda: (), lambda: ())
    with pytest.raises(BadRequest, match="malformed parameter"):
        await mesh.report(Report(msgspec.msgpack.encode("no"), "a"))


async def test_the_reports_of_a_stopped_server_last_until_they_are_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_traffic, "CACHE_TTL_S", 0.0)
    monkeypatch.setattr(mesh_traffic, "COLLECT_TIME_SHARE", float("inf"))
    other, servers = MeshTraffic("s2", nobody, tuple, tuple), [("s2", "y")]

    async def ask(name: str, address: str, request: bytes, timeout_s: float) -> bytes:
        return to_msgpack(await other.traffic(GetTraffic(own=True)))

    asker = MeshTraffic("s1", ask, lambda: servers, lambda: ("a",))
    held = asyncio.ensure_future(other.report(report("a", 1)))
    await asyncio.sleep(0)
    assert (await asker.traffic(GetTraffic()))["Silent"] == []
    servers.clear()
    assert (await asker.traffic(GetTraffic()))["Silent"] == []
    monkeypatch.setattr(mesh_traffic, "STALE_AFTER_S", 0.0)
    assert (await asker.traffic(GetTraffic()))["Silent"] == ["a"]
    held.cancel()
    for mesh in (other, asker):
        await mesh.close()


async def test_the_rates_of_an_agent_that_stops_reporting_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(MeshTraffic, "_now", staticmethod(lambda: now[0]))
    mesh = MeshTraffic("s1", nobody, lambda: (), lambda: ("a",))
    held = asyncio.ensure_future(mesh.report(report("a", 1)))
    await asyncio.sleep(0)
    seen = []
    for _ in range(2):  # nobody has watched before the first, so its report was not due
        now[0] += 14
        found = await mesh.traffic(GetTraffic(late=True))
        seen.append((found["Pairs"][0]["CallsPerSecond"], found["Late"], found["Silent"]))
    assert seen == [(1.0, [], []), (0.0, ["a"], [])]
    assert (await mesh.breakdown(GetBreakdown("api"))).silent == ("a",)
    assert [one.service for one in (await mesh.subset_reports("api")).uncounted] == ["web"], "a canary still knows it"
    held.cancel()
    await mesh.close()


async def test_an_agent_is_not_late_if_its_server_was_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large mesh is collected so rarely that the other servers' agents return to the idle interval."""
    now = [1000.0]
    monkeypatch.setattr(MeshTraffic, "_now", staticmethod(lambda: now[0]))

    async def call_server(node: str, address: str, request: bytes, timeout_s: float) -> bytes:
        return to_msgpack([["a", 14.0, msgspec.Raw(report("a", 1).report)]])

    mesh = MeshTraffic("s1", call_server, lambda: [("s2", "address")], lambda: ("a",))
    monkeypatch.setattr(mesh_traffic, "CACHE_TTL_S", 25.0)
    for _ in range(4):
        found = await mesh.traffic(GetTraffic(late=True))
        assert (found["Pairs"][0]["CallsPerSecond"], found["Late"]) == (1.0, [])
        now[0] += 10
    await mesh.close()
