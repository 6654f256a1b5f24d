"""The last hour of a service's traffic."""

from itertools import pairwise

import pytest

from node.backend.protocol.reports import AgentTraffic, PairTraffic, RouteTraffic, SidecarState
from node.observability.traffic import history
from node.observability.traffic.history import STEPS, History, HistoryPoint, service_history
from node.observability.traffic.merge import time_text

START = 1_800_000_000.0
FAST = (0, 0, 0, 7, *[0] * 11)
"""Latencies between 2.5 and 5 ms."""


def report(calls: int, at: float, service: str = "api", since: float = 0.0) -> AgentTraffic:
    pair = PairTraffic("web", service, calls=calls, errors=calls // 10, latency=FAST, last_call=at, backlog=(0, 0, 0))
    return AgentTraffic((pair,), since=since)


def steady(seconds: int, start: float = START) -> History:
    """Record 10 calls per second, which a sidecar reports every 14 s and its agent every 15 s."""
    record = History(start)
    reports = [(now, report(now // 14 * 140, start + now // 14 * 14)) for now in range(0, seconds + 1, 15)]
    for (_, previous), (now, current) in pairwise(reports):
        record.record(previous, current, start + now)
    return record


def points(record: History, now: float, service: str = "api") -> tuple[HistoryPoint, ...]:
    return service_history([record.part(service)], START + now).points


def test_steady_traffic_is_a_flat_line_for_one_hour() -> None:
    found = points(steady(2 * 3600), 2 * 3600)
    assert STEPS - 1 <= len(found) <= STEPS
    assert {(point.calls_per_second, point.errors_per_second, point.p50_ms) for point in found} == {(10, 1, 3.75)}


def test_an_idle_service_falls_to_zero_and_is_forgotten_after_an_hour() -> None:
    record = steady(300)
    assert [point.calls_per_second for point in points(record, 600)][8:12] == [10, 8, 0, 0]
    record.record(AgentTraffic(), AgentTraffic(), START + 4000)
    assert record.part("api").steps == {}


def test_traffic_after_a_gap_does_not_bring_back_the_previous_hour() -> None:
    record = steady(3600)
    record.record(report(0, 0), report(60, START + 5400), START + 5400)
    assert sum(point.calls_per_second > 0 for point in points(record, 5400)[-60:]) == 1


def test_the_servers_are_summed_and_the_latest_start_is_reported() -> None:
    found = service_history([steady(600).part("api"), steady(300, START + 300).part("api")], START + 600)
    assert [found.points[n].calls_per_second for n in (2, 15)] == [10, 20]
    assert found.complete_since == time_text(START + 300)


def test_a_restarted_agent_counts_from_zero() -> None:
    record = History(START)
    record.record(report(9000, START), report(30, START + 30, since=START + 5), START + 30)
    assert points(record, 31)[0].calls_per_second == 1


def test_a_gateway_has_the_requests_of_all_its_routes() -> None:
    routes = tuple(
        RouteTraffic("web", name, calls=30, calls_per_s=2.0, last_call=START + 30) for name in ("shop", "")
    )
    record = History(START)
    record.record(
        AgentTraffic(), AgentTraffic(sidecars=(SidecarState("edge", "edge", True, routes=routes),)), START + 30
    )
    assert points(record, 31, "edge")[0].calls_per_second == 2


def test_the_number_of_services_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "SERVICES_MAX", 1)
    record = steady(60)
    record.record(AgentTraffic(), report(5, START + 60, "other"), START + 60)
    assert (bool(record.part("api").steps), bool(record.part("other").steps)) == (True, False)
