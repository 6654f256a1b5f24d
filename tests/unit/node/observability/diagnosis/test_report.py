"""Every declared object has a state, and every sustained failure is reported once."""

from typing import Any

import msgspec
import pytest

from node.backend.protocol.reports import RouteTraffic
from node.observability.diagnosis.collector.mesh import stalled_paths
from node.observability.diagnosis.engine import Diagnosis
from node.observability.diagnosis.evidence import PathProbe
from node.observability.diagnosis.findings import ObjectState
from node.observability.diagnosis.objects import object_states
from node.observability.traffic.merge import time_text
from node.observability.traffic.snapshot import ProxyState
from raftstate.entries.kinds import stored_kinds
from raftstate.model.proxy.observations import Dependencies, FailureStreak, UpstreamState
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.intention import Intention, as_stored
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.report import GATEWAY, report, route
from tests.ui import meshes


def objects(diagnosis: Diagnosis) -> list[ObjectState]:
    return list(object_states(diagnosis).values())


def streak(reason: str, origin: str, status: int, attempts: int = 20) -> FailureStreak:
    """Return twenty failures in ten seconds at the gateway's listener."""
    return FailureStreak(reason, origin, status, "ingress", "web", "edge", "", 20, attempts, 1.0, 11.0, "GET /x")


@pytest.mark.parametrize(
    ("denial", "command"),
    [
        (Intention("*", "shop", action="deny"), "intentions create edge shop"),
        (Intention("edge", "shop", action="deny"), "intentions create -replace edge shop"),
        (Intention("EDGE", "shop", action="deny"), "intentions match shop"),
        (as_stored(Intention("edge", "shop", action="deny", ports=("admin",))), "intentions match shop"),
        (as_stored(Intention("*", "shop", action="deny", ports=("admin",))), "intentions match shop"),
    ],
)
def test_an_intention_is_advised_only_if_it_helps_and_lifts_no_other_denial(denial: Intention, command: str) -> None:
    problems = report(default_allow=False, intentions=[denial]).problems
    assert [item.remedy.endswith(command) for item in problems if item.cause == "denied"] == [True]


def test_a_working_mesh_is_healthy() -> None:
    found = report()
    assert (found.is_healthy, found.problems, found.notes) == (True, [], [])
    assert [one.id for one in objects(found)] == [
        "api-gateway/edge",
        "http-route/r",
        "listener/edge/web",
        "service/shop",
    ]


@pytest.mark.parametrize("kind", stored_kinds())
def test_an_entry_of_any_kind_has_a_state(kind: str) -> None:
    assert f"{kind}/x" in {one.id for one in objects(report({(kind, "x"): {}}))}


@pytest.mark.parametrize(
    ("change", "culprit", "words"),
    [
        ({"instances": {}}, "api-gateway/edge", "lictor gateway edge"),
        ({"entries": route(parent="egde")}, "http-route/r", "did you mean edge?"),
        ({"entries": route(service="shpo")}, "service/shpo", "did you mean shop?"),
        ({"default_allow": False}, "http-route/r", "lictor intentions create edge shop"),
    ],
)
def test_the_root_cause_comes_first(change: dict[str, Any], culprit: str, words: str) -> None:
    found = report(**change)
    assert (found.is_healthy, found.problems[0].object) == (False, culprit)
    assert words in found.problems[0].remedy
    assert next(one for one in objects(found) if one.id == "http-route/r").state == "failing"


def test_a_missing_service_of_a_terminating_gateway_is_to_be_defined_as_external() -> None:
    found = report({("terminating-gateway", "egress"): {"Services": [{"Name": "billing"}]}})
    (remedy,) = (one.remedy for one in found.problems if one.object == "service/billing")
    assert "Destination" in remedy
    assert "sidecar" not in remedy


def test_a_wildcard_listener_needs_only_services_with_a_sidecar() -> None:
    listener = {"Port": 81, "Protocol": "http", "Services": [{"Name": "*"}]}
    entries = {
        ("ingress-gateway", "all"): {"Listeners": [listener]},
        **{("service-defaults", name): {"Protocol": "http"} for name in ("shop", "stopped", "external")},
    }
    found = report(entries, services=frozenset(("edge", "shop", "stopped", "stopped-sidecar-proxy", "external")))
    (needs,) = (one.needs for one in objects(found) if one.id == "listener/all/81")
    assert needs == ("service/shop", "service/stopped")


def test_a_listener_that_its_own_agent_cannot_reach_fails() -> None:
    key = ("n1", meshes.sidecar("edge", "n1")["Instance"], "web")
    (one,) = report(listener_probes={key: ProbeResult("timeout", "no response", "127.0.0.1:80")}).problems
    assert (one.object, one.cause) == ("listener/edge/web", "port")


@pytest.mark.parametrize(("errors_per_s", "state"), [(1.0, "failing"), (0.05, "working")])
def test_a_route_with_errors_is_reported_although_its_listener_has_few(errors_per_s: float, state: str) -> None:
    traffic = {"edge": [RouteTraffic("web", "r", calls_per_s=1.0, errors_per_s=errors_per_s)]}
    found = report(failure=streak("server-error", "app", 500, attempts=100_000), route_traffic=traffic)
    (one,) = found.problems
    assert (one.object, found.is_healthy) == ("http-route/r", False)
    assert f"{100 * errors_per_s:.0f} % of the requests to http-route r" in one.text
    assert next(item.state for item in objects(found) if item.id == one.object) == state
    assert report(route_traffic=traffic).is_healthy  # the streak has ended


def test_a_failing_route_adds_no_problem_if_another_explains_it() -> None:
    traffic = {"edge": [RouteTraffic("web", "r", calls_per_s=1.0, errors_per_s=1.0)]}
    found = report(failure=streak("server-error", "app", 500, attempts=500), route_traffic=traffic)
    assert [one.object for one in found.problems] == ["listener/edge/web"]
    assert [one.id for one in objects(found) if one.state == "failing"] == ["http-route/r"]


def test_a_failure_with_an_unknown_reason_is_reported_with_its_sample() -> None:
    (one,) = report(failure=streak("new-reason", "new-origin", 502, attempts=100_000)).problems
    assert "502 new-reason" in one.text
    assert one.text.endswith("GET /x")


@pytest.mark.parametrize(
    "noise",
    [
        streak("no-route", "no-route", 404),
        streak("jwt-missing", "denied", 401),
        streak("bad-request", "malformed", 505, attempts=40),
        streak("plain-text", "handshake", 0, attempts=40),
        streak("header-limit", "malformed", 431, attempts=1000),
        streak("bad-request", "malformed", 400),
        *(streak(reason, "handshake", 0) for reason in ("plain-text", "unknown-sni", "tls-version", "timeout")),
    ],
)
def test_noise_from_the_internet_raises_no_alarm(noise: FailureStreak) -> None:
    assert report(failure=noise).problems == []


def test_a_listener_at_which_no_handshake_succeeds_fails() -> None:
    failure = msgspec.structs.replace(streak("plain-text", "handshake", 0), succeeded_before=True)
    (one,) = report(failure=failure).problems
    assert (one.cause, "ProxyProtocol" in one.remedy) == ("protocol", True)
    assert report(failure=msgspec.structs.replace(failure, attempts=40)).is_healthy


def test_a_header_limit_that_rejects_requests_that_never_succeeded_is_a_note() -> None:
    result = report(failure=streak("header-limit", "malformed", 431, attempts=60))
    assert (result.problems, "MaxRequestHeadersKB" in str(result.notes)) == ([], True)


def test_streams_that_are_closed_after_a_long_idle_timeout_are_a_note() -> None:
    result = report(failure=streak("idle-stream", "cut", 0, attempts=1000))
    assert (result.problems, "idle-stream" in str(result.notes)) == ([], True)


@pytest.mark.parametrize(("cause", "is_healthy"), [("timeout", False), ("denied", True), ("", True)])
def test_a_sidecar_that_a_probe_does_not_reach_fails_its_service(cause: str, is_healthy: bool) -> None:
    edge, shop = (ProxyState(name, f"{name}-1", "n1", ready=True) for name in ("edge", "shop"))
    found = report(path_probes=[PathProbe(edge, shop, ProbeResult(cause, "no response", "10.0.0.1:20000"))])
    assert found.is_healthy == is_healthy
    assert [one.id for one in objects(found) if one.state == "failing"] == (
        [] if is_healthy else ["http-route/r", "service/shop"]
    )


def test_a_failed_probe_explains_the_calls_that_reach_no_instance() -> None:
    reason = {"Reason": "unavailable", "IntentionID": "", "Text": "The call was sent to no instance."}
    pair = meshes.refused("edge", "shop", 4.0) | {"RefusedBy": reason, "RefusalCause": {"Detail": "timed out"}}
    traffic = {"Pairs": [pair], "Sidecars": [meshes.sidecar(name, "n1") for name in ("edge", "shop")], "Silent": []}
    edge, shop = (ProxyState(name, f"{name}-1", "n1", ready=True) for name in ("edge", "shop"))
    probe = PathProbe(edge, shop, ProbeResult("timeout", "no response", "10.0.0.1:20000"))
    (symptom,) = diagnose(traffic).problems
    (cause,) = diagnose(traffic, path_probes=[probe]).problems
    assert (symptom.cause, cause.cause, cause.failing_per_second) == ("unclear", "port", 4.0)
    assert cause.remedy.startswith("allow traffic from n1 to 10.0.0.1:20000")


@pytest.mark.parametrize(("idle_s", "is_probed"), [(1, False), (10, True), (600, False)])
def test_only_a_path_whose_calls_have_just_stopped_is_probed(idle_s: int, is_probed: bool) -> None:
    pair = {"Source": "web", "Destination": "shop", "LastCall": time_text(1000.0)}
    traffic = {"Pairs": [pair], "Sidecars": [meshes.sidecar(name, "n1") for name in ("web", "shop")], "Silent": []}
    assert bool(stalled_paths(diagnose(traffic, now=1000.0 + idle_s).evidence)) == is_probed


def test_a_route_fails_under_a_listener_without_a_certificate() -> None:
    tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "missing"}]}
    found = report({("api-gateway", "edge"): {"Listeners": [GATEWAY["Listeners"][0] | {"TLS": tls}]}})
    state = next(one for one in objects(found) if one.id == "http-route/r")
    assert (state.state, state.because) == ("failing", "inline-certificate/missing")


def test_a_service_that_was_called_on_demand_may_be_retired() -> None:
    needs = msgspec.to_builtins(Dependencies((UpstreamState("old.virtual", "old", on_demand=True),)))
    traffic = {"Pairs": [], "Sidecars": [meshes.sidecar("web", "n1") | {"Dependencies": needs}], "Silent": []}
    assert diagnose(traffic, is_complete=True, services=frozenset(("web",))).is_healthy


def test_two_destinations_for_one_host_are_reported() -> None:
    entries = {("service-defaults", name): {"Destination": {"Addresses": ["a.example"], "Port": 80}} for name in "xy"}
    (problem,) = report(entries).problems
    assert "x and y both have the Destination a.example:80" in problem.text


def test_the_remedy_for_a_protocol_change_says_how_to_fix_it() -> None:
    failure = msgspec.structs.replace(
        streak("bad-request", "malformed", 505), destination="shop", entry=("service-defaults", "shop")
    )
    (problem,) = report({("service-defaults", "shop"): {"Protocol": "grpc"}}, failure).problems
    assert problem.remedy.startswith("restore the previous Protocol in service-defaults shop, or update the clients")


@pytest.mark.parametrize(("is_pending", "words"), [(True, "first report"), (False, "they are Envoy")])
def test_a_sidecar_that_has_just_started_is_not_called_envoy(is_pending: bool, words: str) -> None:
    sidecar = meshes.sidecar("web") | {"Dependencies": {}, "ReportPending": is_pending}
    (note,) = diagnose(meshes.traffic([], [sidecar]), is_complete=True, services=frozenset(("web",))).notes
    assert words in note
