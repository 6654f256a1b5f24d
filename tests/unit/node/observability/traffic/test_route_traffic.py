"""Rates and latencies of a gateway's routes, from the counters that it reports."""

import pytest

from node.backend.protocol.reports import AgentTraffic, RouteTraffic, SidecarState
from node.observability.traffic import route_traffic
from node.observability.traffic.route_traffic import RouteWindow, routes_by_gateway
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.route_traffic import RouteCounts


def counts(requests: int, errors: int = 0, route: str = "shop") -> RouteCounts:
    return RouteCounts("web", route, requests, errors, 0, (requests, *[0] * 14))


def test_requests_before_the_first_report_are_not_counted_as_recent() -> None:
    window = RouteWindow()
    window.record([counts(9000, 100)], 0.0, 0.0)
    assert window.rows() == ()
    window.record([counts(9020, 104), counts(6, route="new")], 2.0, 2.0)
    assert [(row.route, row.calls, row.calls_per_s, row.errors_per_s, row.latency[0]) for row in window.rows()] == [
        ("shop", 20, 10.0, 2.0, 20),
        ("new", 6, 3.0, 0.0, 6),
    ]


def test_an_idle_route_drops_to_zero_and_keeps_its_total() -> None:
    window = RouteWindow()
    for now, changed in ((0, []), (2, [counts(20)]), (4, []), (19, [])):
        window.record(changed, now, now)
    assert window.rows() == (RouteTraffic("web", "shop", calls=20, last_call=2),)


def test_a_counter_that_was_reset_gives_no_negative_rate() -> None:
    window = RouteWindow()
    for now, requests in ((0, 500), (2, 3), (4, 7)):
        window.record([counts(requests)], now, now)
    assert window.rows()[0].calls_per_s == 1.0


def test_the_longest_idle_routes_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(route_traffic, "KNOWN_ROUTES_MAX", 2)
    window = RouteWindow()
    for now, route in enumerate("abac"):
        window.record([counts(now + 1, route=route)], now, now)
    assert [row.route for row in window.rows()] == ["a", "c"]


def test_instances_are_summed_and_gateways_that_do_not_count_are_omitted() -> None:
    routes = (RouteTraffic("web", "shop", calls_per_s=2.0, latency=(1, 2)),)
    edge = SidecarState("edge", "edge", True, kind="api-gateway", observations=ProxyObservations(), routes=routes)
    envoy = SidecarState("envoy", "envoy", True, kind="api-gateway")
    reports = [AgentTraffic(sidecars=(edge, envoy)), AgentTraffic(sidecars=(edge,))]
    assert routes_by_gateway(reports) == {"edge": [RouteTraffic("web", "shop", calls_per_s=4.0, latency=(2, 4))]}
    assert routes_by_gateway(reports, "other") == {}
