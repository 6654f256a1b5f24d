"""The search for slowness, from the agents' reports through the servers' history to its lines."""

from collections.abc import Collection, Sequence
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.protocol.reports import AgentTraffic, GetWaits, SidecarState
from node.errors import Unsupported
from node.observability.diagnosis.collector import Collector, waits
from node.observability.diagnosis.slowness import Slowness
from node.observability.traffic.history import HistoryPart, service_history
from node.observability.traffic.waits import WaitHistory, merged_parts, proxy_waits
from raftstate.model.proxy.waits import Waits, WaitWindow
from raftstate.model.values.latency import Histogram
from raftstate.model.wire import to_msgpack

NOW = 3600.0


def calls(
    pair: str,
    seconds: Sequence[float],
    served: Sequence[float] | None = None,
    waiting: Sequence[float] = (),
    **more: Any,
) -> list[Waits]:
    """Return ten seconds of ``CALLER DESTINATION`` at both ends. Calls to ``db`` are TCP."""
    source, destination = pair.split()
    ended = Histogram.of(seconds)
    sent = Waits(source, destination, False, destination == "db", ended, Histogram.of(waiting), latest=ended)
    sent = replace(sent, **more)
    return [sent, replace(sent, is_inbound=True, ended=ended if served is None else Histogram.of(served))]


def chain(web_s: float = 0.1, api_s: float = 0.06, db_s: float = 0.02, **api: Any) -> list[Waits]:
    return [*calls("client web", [web_s] * 50), *calls("web api", [api_s] * 50, **api), *calls("api db", [db_s] * 50)]


ONE_SLOW_INSTANCE = [
    *calls("client web", [0.1, 1.1] * 25),
    *calls("web api", [0.06] * 25),
    *calls("web api-2", [1.0] * 25),
]


def report(rows: Sequence[Waits], envoys: Collection[str] = ()) -> AgentTraffic:
    """The rows of a destination ``api-2`` are those of a second instance of ``api``."""
    by_proxy: dict[str, list[Waits]] = {}
    for row in rows:
        named = replace(row, destination=row.destination.partition("-")[0])
        by_proxy.setdefault(row.destination if row.is_inbound else row.source, []).append(named)
    windows = {name: b"" if name in envoys else to_msgpack(WaitWindow(10, (*own,))) for name, own in by_proxy.items()}
    proxies = (SidecarState(name.partition("-")[0], name, True, waits=data) for name, data in windows.items())
    return AgentTraffic(sidecars=tuple(proxies))


class Mesh:
    """One server with its history, as a token sees it."""

    def __init__(self) -> None:
        self.usual = chain()
        self.hidden: Collection[str] = ()
        self.envoys: Collection[str] = ()
        self.history_s = 180
        self.slow_for_s = 15

    async def ask(self, rows: Sequence[Waits], pair: str = "client web") -> Slowness:
        history = WaitHistory()
        current = report(rows, self.envoys)
        usual = report(self.usual, self.envoys)
        for at in range(int(NOW) - self.history_s, int(NOW), 15):
            history.record(usual if at < NOW - self.slow_for_s else current, 15, at)

        async def call_operator(backend: object, rpc: GetWaits) -> object:
            part = history.part(rpc, proxy_waits("n1", current, 1.0, rpc.service), NOW)
            return msgspec.to_builtins(merged_parts([part]))

        caller, destination = pair.split()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(waits, "call_operator", call_operator)
            return (await waits.time_calls(self.collector(), caller, [destination], -waits.WATCH_S)).slowness

    def collector(self) -> Collector:
        return cast("Collector", SimpleNamespace(unfiltered=None, may_read=lambda _, name: name not in self.hidden))


@pytest.fixture
def mesh() -> Mesh:
    return Mesh()


def blamed(found: Slowness) -> str:
    return f"{found.kind} {found.caller} {found.service} {found.instance}".strip()


async def test_it_follows_the_time_through_a_full_pool(mesh: Mesh) -> None:
    found = await mesh.ask(chain(4.0, 3.9, 0.8))
    assert found == Slowness("service", "db", "api", "", 4052, 93, (
        "calls from client to web take 4.1 s on average, usually 93 ms",
        "web waits 4.1 s for api, usually 61 ms",
        "api waits 810 ms for db, usually 20 ms",
        "the time goes inside db, or to something that it calls outside the mesh",
    ))  # fmt: skip


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (chain(), ""),
        (chain(0.6), "service client web"),
        (chain(0.6, 0.56), "service web api"),
        (chain(0.6, 0.56, served=[0.06] * 50), "network web api"),
        (chain(0.6, 0.56, served=[0.06] * 50, queued_s=25.0), "queue web api"),
        (chain(0.6, 0.56, retried_s=25.0), "retries web api"),
        (chain(0.6, 0.56, injected_s=25.0), "injected web api"),
        ([*chain(0.6, 0.56)[:4], *calls("api db", [0.02] * 1250)], "calls api db"),
        (ONE_SLOW_INSTANCE, "service web api api-2"),
        ([*calls("client web", [0.1] * 48 + [9.0] * 2), *chain()[2:]], ""),
        ([*calls("client web", [0.6] * 50, latest=Histogram.of([0.1] * 9)), *chain()[2:]], ""),
        (chain(0.6, 0.56, served=[0.06] * 10), ""),
    ],
)
async def test_each_cause_is_told_from_the_others(mesh: Mesh, rows: list[Waits], expected: str) -> None:
    assert blamed(await mesh.ask(rows)) == expected


async def test_an_upstream_that_is_mostly_idle_fills_no_pool(mesh: Mesh) -> None:
    """A busy host has slowed the calls to ``db`` too, but they explain an eighth of the increase."""
    mesh.usual = chain(0.045, 0.025, 0.005)
    found = await mesh.ask(chain(0.77, 0.75, 0.08))
    assert blamed(found) == "service web api"
    assert found.lines[-1].startswith("also slower: api waits")


@pytest.mark.parametrize(("count", "db_s", "kind"), [(12, 0.16, "calls"), (4, 0.5, "service")])
async def test_of_more_calls_and_slower_calls_the_greater_change_is_blamed(
    mesh: Mesh, count: int, db_s: float, kind: str
) -> None:
    """Many calls load their destination. But an application also repeats calls that have timed out."""
    mesh.usual = chain(0.06, 0.05, 0.03)
    found = await mesh.ask([*chain(2.0, 2.0)[:4], *calls("api db", [db_s] * 50 * count)])
    assert blamed(found) == f"{kind} api db"


async def test_a_lock_is_found_although_no_call_ends_and_reports_are_seconds_apart(mesh: Mesh) -> None:
    blocked = [*calls("api db", [], waiting=[11.0] * 4)[:1], *calls("api db", [], waiting=[15.0] * 4)[1:]]
    found = await mesh.ask([*calls("client api", [], waiting=[11.0] * 8), *blocked], "api db")
    assert blamed(found) == "service api db"
    assert found.lines[0].endswith("; 4 calls are still waiting")


async def test_open_tcp_calls_of_a_caller_without_requests_are_only_mentioned(mesh: Mesh) -> None:
    found = await mesh.ask(calls("api db", [0.02] * 50, waiting=[30.0] * 4), "api db")
    assert blamed(found) == ""
    assert "not counted: 4 calls" in found.lines[1]


@pytest.mark.parametrize(("api_s", "db_s", "culprit"), [(0.5, 0.02, "api"), (4.0, 0.02, "api"), (0.5, 0.45, "db")])
async def test_blocking_pops_neither_take_the_blame_nor_hide_it(
    mesh: Mesh, api_s: float, db_s: float, culprit: str
) -> None:
    pops = [2.0] * 10
    mesh.usual = [*chain()[:4], *calls("api db", [0.02] * 50 + pops)]
    found = await mesh.ask([*chain(api_s, api_s)[:4], *calls("api db", [db_s] * 50 + pops)])
    assert (found.kind, found.service) == ("service", culprit)


async def test_requests_that_outlast_the_window_still_show_their_many_calls(mesh: Mesh) -> None:
    stuck = [row for pair in ("client web", "web api") for row in calls(pair, [], waiting=[80.0] * 4)]
    assert blamed(await mesh.ask([*stuck, *calls("api db", [0.02] * 1900)])) == "calls api db"


async def test_many_calls_that_each_slow_a_little_add_up(mesh: Mesh) -> None:
    mesh.usual = [*chain()[:4], *calls("api db", [0.001] * 2000)]
    assert blamed(await mesh.ask([*chain(0.9, 0.86)[:4], *calls("api db", [0.02] * 2000)])) == "service api db"


async def test_a_service_is_not_blamed_while_its_database_may_be_locked(mesh: Mesh) -> None:
    """Its requests give up after 2 s, so the blocked queries outlast them."""
    assert blamed(await mesh.ask([*chain(2.0, 2.0)[:4], *calls("api db", [], waiting=[20.0] * 4)])) == ""


async def test_without_a_usual_time_it_prints_the_times_and_blames_nothing(mesh: Mesh) -> None:
    mesh.usual = []
    mesh.slow_for_s = 0
    found = await mesh.ask(chain(4.0, 3.9, 3.0))
    assert (found.kind, found.usual_ms) == ("", 0)
    assert found.lines[0] == "calls from client to web take 4.1 s on average; the usual time is not known yet"
    assert found.lines[2].startswith("api waits 3.1 s for db")


@pytest.mark.parametrize(("minutes", "expected"), [(40, "service client web"), (50, "")])
async def test_a_slowdown_becomes_usual_after_45_minutes(mesh: Mesh, minutes: int, expected: str) -> None:
    mesh.history_s = 3600
    mesh.slow_for_s = minutes * 60
    assert blamed(await mesh.ask(chain(0.6))) == expected


async def test_a_proxy_that_reports_no_waits_ends_the_search(mesh: Mesh) -> None:
    mesh.envoys = {"api"}
    found = await mesh.ask(chain(4.0, 3.9, 0.8))
    assert (found.kind, found.lines[-1].partition(":")[0]) == ("", "cannot see beyond api")
    assert (await mesh.ask(chain(), "api db")).lines[0].startswith("cannot see how long all calls from api take")


async def test_a_token_learns_nothing_about_a_service_that_it_may_not_read(mesh: Mesh) -> None:
    mesh.hidden = {"db"}
    found = await mesh.ask(chain(4.0, 3.9, 3.8))
    assert found == await mesh.ask(chain(4.0, 3.9)), "not even whether it is slow"
    assert (found.kind, found.lines[-1].partition(":")[0]) == ("", "cannot see beyond api")
    assert "db" not in repr(found)


async def test_an_instance_on_a_hidden_node_is_not_named(mesh: Mesh) -> None:
    mesh.hidden = {"n1"}
    assert blamed(await mesh.ask(ONE_SLOW_INSTANCE)) == "service web api"


async def test_an_older_server_counts_as_cannot_see(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async def call_operator(backend: object, rpc: GetWaits) -> object:
        raise Unsupported("unknown RPC")

    monkeypatch.setattr(waits, "call_operator", call_operator)
    timing = await waits.time_calls(mesh.collector(), "web", ["api"], None)
    assert timing.slowness.lines == ("cannot see how long all calls from web take: a server runs an older release",)


def test_the_chart_of_a_tcp_service_has_its_mean_wait() -> None:
    history = WaitHistory()
    history.record(report(chain()), 15, NOW - 40)
    part = HistoryPart(NOW - 90, waits=history.received("db", NOW))
    assert [round(point.tcp_mean_ms) for point in service_history([part], NOW).points] == [0, 20]
