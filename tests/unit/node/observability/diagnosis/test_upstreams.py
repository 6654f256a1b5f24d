"""Blocked upstream ports are problems, and a few abandoned requests are not."""

import time
from typing import Any

import msgspec
import pytest

from node.agent.proxy_config.transparent import shared_addresses
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.rules.gateways import cut_off_gateways
from node.observability.traffic.merge import time_text
from node.observability.traffic.snapshot import decode_traffic
from raftstate.model.proxy.observations import (
    ClusterRelay,
    Dependencies,
    FailureStreak,
    ProxyObservations,
    RelayState,
    UpstreamState,
)
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.proxy.transparent import AMBIGUOUS, DirectInstance, MeshService, upstream_name
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes


def report(pair: dict[str, Any], *streaks: FailureStreak, probe: ProbeResult | None = None) -> Diagnosis:
    """Diagnose a mesh in which web calls api."""
    web = meshes.sidecar("web", "n1") | {
        "Observations": msgspec.to_builtins(ProxyObservations(streaks)),
        "Dependencies": msgspec.to_builtins(Dependencies((UpstreamState("api", "api"),))),
    }
    traffic = {"Pairs": [pair], "Sidecars": [web, meshes.sidecar("api", "n1")], "Silent": []}
    probes = {("n1", web["Instance"], "api"): probe or ProbeResult()}
    return diagnose(
        traffic, is_complete=True, services=frozenset(("web", "api")), default_allow=True, upstream_probes=probes
    )


def calls(failing_percent: float, reason: str = "abandoned") -> dict[str, Any]:
    return meshes.pair("web", "api", 100.0, 5.0, errors=failing_percent) | {"FailureReason": reason}


def streak(reason: str, status: int, attempts: int) -> FailureStreak:
    now = time.time()
    return FailureStreak(reason, "app", status, "outbound", "api", "web", "api", 20, attempts, now - 5, now, "GET /")


def test_a_blocked_upstream_port_is_a_problem() -> None:
    assert report(calls(0), probe=ProbeResult(address="127.0.0.1:21000")).is_healthy
    (problem,) = report(calls(0), probe=ProbeResult("refused", "Connection refused", "127.0.0.1:21000")).problems
    assert (problem.cause, problem.object) == ("port", "upstream/web/api")
    assert "127.0.0.1:21000" in problem.text
    assert "firewall" in problem.remedy


def test_a_call_to_a_shared_address_is_reported_with_the_address_and_its_services() -> None:
    shared, own = DirectInstance(AMBIGUOUS, "192.0.2.1", 6379), DirectInstance("b-2", "192.0.2.2", 6379)
    a = MeshService("a", "240.0.0.1", instances=(shared, shared))
    b = MeshService("b", "240.0.0.2", instances=(shared, own), ambiguous_addresses=("192.0.2.9",))
    c = MeshService("c", "240.0.0.3", ambiguous_addresses=("192.0.2.9", "192.0.2.10"))
    assert not shared_addresses("b", [a, MeshService("b", "240.0.0.2", instances=(own,))])
    upstream = UpstreamState(upstream_name("b", AMBIGUOUS), "b", shared_addresses("b", [a, b, c]), on_demand=True)
    web = meshes.sidecar("web", "n1") | {"Dependencies": msgspec.to_builtins(Dependencies((upstream,)))}
    traffic = {"Pairs": [], "Sidecars": [web, meshes.sidecar("b", "n1")], "Silent": []}
    (problem,) = diagnose(traffic, is_complete=True, services=frozenset(("web", "b")), default_allow=True).problems
    assert "192.0.2.1:6379 (a and b); 192.0.2.9 (b and c)" in problem.text
    assert not any(text in problem.text for text in (AMBIGUOUS, "192.0.2.2", "192.0.2.10"))
    assert "b.virtual.consul" in problem.remedy


def test_a_few_abandoned_requests_are_noise_but_timeouts_are_not() -> None:
    assert report(calls(3), streak("abandoned", 0, 600)).is_healthy
    assert not report(calls(3, "no-response")).is_healthy


def test_the_last_requests_of_a_stopped_client_are_noise() -> None:
    assert report(calls(100) | {"LastCall": time_text(time.time() - 9), "RecentErrors": 30}).is_healthy


@pytest.mark.parametrize("percent", [7, 100])
def test_a_hung_app_is_reported_once_even_while_the_rates_include_earlier_calls(percent: int) -> None:
    (problem,) = report(calls(percent), streak("abandoned", 0, 20)).problems
    assert "may be hung" in problem.remedy


def test_abandoned_requests_do_not_hide_server_errors() -> None:
    assert not report(calls(5), streak("server-error", 500, 1000)).is_healthy


def test_all_mesh_gateways_that_are_cut_off_are_named() -> None:
    relay = RelayState(0, (ClusterRelay("dc2", 1, 1, False, 0, 0, "timed out"),))
    observed = {"Observations": msgspec.to_builtins(ProxyObservations(relay=relay))}
    rows = [meshes.sidecar("mesh-gateway", node) | observed for node in ("n1", "n2")]
    (finding,) = cut_off_gateways(decode_traffic({"Sidecars": rows}).proxies)
    assert ("on n1" in finding.text, "on n2" in finding.text) == (True, True)
