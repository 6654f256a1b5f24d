"""Percentiles and breakdowns, from a proxy's counters to the servers' sums."""

import math
import random
from bisect import bisect_left

import msgspec
import pytest

from cli.commands.observe.breakdown import figure_cells
from node.backend.protocol.reports import AgentTraffic, PairTraffic, RecentBreakdown, SidecarState
from node.observability.traffic.breakdown import Figures, breakdown_of
from node.observability.traffic.breakdown_ledger import BreakdownWindow
from node.observability.traffic.history import History, service_history
from node.observability.traffic.merge import service_latencies
from node.observability.traffic.uncounted import uncounted_callers
from node.server.traffic.watched_services import SERVICES_MAX, WatchedServices
from proxy.clusters.balancer import Balancer
from proxy.clusters.breakdown import BreakdownCounters
from proxy.http.counters import HttpCounters
from proxy.http.outcomes import CLIENT_ERROR, ERROR, SUCCESS
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_SUBSET, DENIED, NAMES_MAX, OTHERS, BreakdownRow
from raftstate.model.proxy.permissive import PlaintextCaller, PlaintextReport
from raftstate.model.proxy.waits import Waits, WaitWindow
from raftstate.model.values.latency import LATENCY_BOUNDS_S, Histogram
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import to_msgpack

NOW = 3_000_010.0


def pair(source: str, latencies_s: list[float]) -> PairTraffic:
    counters = HttpCounters()
    for latency_s in latencies_s:
        counters.request("GET", 200, latency_s, "app")
    return PairTraffic(
        source,
        "api",
        calls=len(latencies_s),
        calls_per_s=1.0,
        last_call=NOW,
        backlog=(0, 0, 0),
        latency=counters.latency.coarse(),
        fine_latency=counters.latency.fine(),
    )


def test_percentiles_over_all_callers_are_within_seven_percent() -> None:
    rng = random.Random(1)
    for _ in range(200):
        shapes = [(rng.uniform(-7, 4), rng.choice((0.0, 0.1, 0.7)), rng.randint(1, 150)) for _ in range(3)]
        callers = [[rng.lognormvariate(mean, spread) for _ in range(count)] for mean, spread, count in shapes]
        (row,) = service_latencies([AgentTraffic(tuple(pair(str(n), item) for n, item in enumerate(callers)))])
        ordered = sorted(latency for latencies in callers for latency in latencies)
        for name, percent in (("P50Ms", 50), ("P99Ms", 99)):
            assert row[name] == pytest.approx(1000 * ordered[math.ceil(percent * len(ordered) / 100) - 1], rel=0.07)


def test_the_metrics_keep_their_buckets_even_at_the_bounds() -> None:
    for latency_s in (0.0, 1e6, *LATENCY_BOUNDS_S, *(math.nextafter(bound, 99) for bound in LATENCY_BOUNDS_S)):
        assert pair("web", [latency_s]).latency.index(1) == bisect_left(LATENCY_BOUNDS_S, latency_s)


def test_the_history_is_as_accurate() -> None:
    history = History(NOW)
    history.record(AgentTraffic(), AgentTraffic((pair("web", [1.1]),)), NOW)
    assert service_history([history.part("api")], NOW).points[-1].p99_ms == pytest.approx(1100, rel=0.07)


def test_an_increase_has_only_the_new_calls() -> None:
    earlier = Histogram.of([0.001, 0.2, 9.0])
    assert earlier.plus(Histogram.of([0.2, 0.3])).since(earlier) == Histogram.of([0.2, 0.3])
    assert Histogram.of([0.2]).since(earlier).total == 0


async def test_rows_are_bounded_and_lose_no_call() -> None:
    target = Balancer(random.random)
    target.service = "api"
    proxies = []
    for caller in "ab":
        counters = BreakdownCounters()
        for number in range(1000):
            counters.add(target, f"{caller}{number}", f"/{number}", SUCCESS, 30)
        rows = tuple(counters.take())
        assert (len(rows), counters.take()) == (2 * NAMES_MAX + 3, [])
        proxies.append(SidecarState(caller, caller, True, breakdowns=(RecentBreakdown("api", 1.0, rows),)))
    breakdown = await breakdown_of([("n1", AgentTraffic(sidecars=tuple(proxies)))], "api")
    for table in (breakdown.instances, breakdown.routes):
        assert [row.name for row in table[NAMES_MAX:]] == [OTHERS]
        assert sum(row.calls_per_second for row in table) == 2000


async def tcp_tables(*counted: BreakdownRow) -> list[tuple[str, ...]]:
    """Return the rows of subsets and instances. ``web`` waits 0.8 s for ``db``, which responds in 20 ms."""
    sent = Waits("web", "db", False, True, Histogram.of([0.8]))
    elsewhere = Waits("web", "db2", False, True, Histogram.of([9.0]))
    received = Waits("web", "db", True, True, Histogram.of([0.02]))
    parts = (RecentBreakdown("db", 1.0, counted),)
    web = SidecarState("web", "web-1", True, breakdowns=parts, waits=to_msgpack(WaitWindow(9, (sent, elsewhere))))
    db = SidecarState("db", "db-1", True, waits=to_msgpack(WaitWindow(9, (received,))))
    found = await breakdown_of([("n1", AgentTraffic(sidecars=(web, db)))], "db")
    return [cells(row) for row in (*found.subsets, *found.instances)]


def cells(row: Figures) -> tuple[str, ...]:
    name, calls, _, client_errors, _, p99 = figure_cells(msgspec.to_builtins(row))
    return name, calls, client_errors, p99


async def test_a_tcp_service_has_its_waits_even_without_a_new_connection() -> None:
    assert await tcp_tables() == [("(none)", "0.0", "-", "810.3"), ("db-1 on n1", "0.0", "-", "20.5")]


async def test_tcp_waits_are_neither_given_to_a_subset_nor_mixed_with_requests() -> None:
    subset = BreakdownRow("db", BY_SUBSET, "v2", Outcomes(3))
    instance = BreakdownRow("db", BY_INSTANCE, "db-1 on n1", Outcomes(3, latency=Histogram.of([0.8])))
    assert await tcp_tables(subset, instance) == [("v2", "3.0", "-", "-"), ("db-1 on n1", "3.0", "0.0", "810.3")]


def test_an_error_counts_against_its_subset_even_if_it_is_marked_as_a_denial() -> None:
    target = Balancer(random.random)
    target.service = "api"
    target.subset = "v2"
    counters = BreakdownCounters()
    for outcome in (CLIENT_ERROR, ERROR):
        counters.add(target, "api-1", "", outcome, 30, is_denied=True)
    assert {row.name: row.outcomes.errors for row in counters.take() if row.by == BY_SUBSET} == {DENIED: 0, "v2": 1}


def test_a_rate_covers_idle_reports_but_neither_a_backlog_nor_the_time_before_it_was_watched() -> None:
    rows = (BreakdownRow("api", BY_SUBSET, "", Outcomes(8)),)
    window = BreakdownWindow()
    window.record(rows, ["api"], 0.0)
    window.record((), (), 2.0)
    window.record(rows, ["api"], 4.0)
    window.record((), ["api"], 6.0)
    assert window.recent(["api"]) == (RecentBreakdown("api", 4.0, rows),)
    assert window.recent(()) == ()


def test_each_kind_of_uncounted_caller_is_named() -> None:
    plaintext = PlaintextReport(80, (PlaintextCaller("10.0.0.9", active=1), PlaintextCaller("10.0.0.8")))
    proxies = (
        SidecarState("api", "1", True, uncounted="", plaintext=plaintext),
        SidecarState("web", "1", True, uncounted=""),
        SidecarState("raw", "1", True, uncounted="", tcp_destinations=("api",)),
        SidecarState("java", "1", True, uncounted="envoy"),
        SidecarState("unrelated", "1", True, uncounted="envoy"),
        SidecarState("old", "1", True),
    )
    pairs = tuple(pair(name, [0.1]) for name in ("web", "raw", "java", "old", "web@dc2", "native"))
    found = uncounted_callers([AgentTraffic(pairs, proxies)], "api", (), NOW)
    assert {caller.service: caller.reason for caller in found} == {
        "10.0.0.9": "plaintext",
        "java": "envoy",
        "native": "no-sidecar",
        "old": "not-reporting",
        "raw": "tcp",
        "web@dc2": "remote",
    }


def test_watched_services_expire_and_are_bounded() -> None:
    watched = WatchedServices(15.0)
    assert watched.add(["api"], 0.0)
    assert not watched.add(["api"], 10.0)
    assert (watched.names(24.0), watched.watched_s("api", 24.0), watched.names(25.0)) == (("api",), 24.0, ())
    watched.add(map(str, range(100)), 30.0)
    assert len(watched.names(30.0)) == SERVICES_MAX
