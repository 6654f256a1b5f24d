"""``status`` and ``why`` start with the root cause, however far upstream it is, and their advice fits it."""

from typing import Any

import pytest
from msgspec.structs import replace

from node.observability.diagnosis import why
from node.observability.diagnosis.advice import Fix
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.engine import NO_CAUSE, Diagnosis
from node.observability.diagnosis.evidence import Decision
from node.observability.diagnosis.findings import NOTHING, Reason
from node.observability.diagnosis.path import Path, Verdict
from proxy.authz import Request, compile_policy
from proxy.authz.reasons import refusal_of
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.catalog import KIND_TERMINATING_GATEWAY, ServiceProxy
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import API, WEB, app, sidecar
from tests.ui import meshes

ERRORS = [meshes.pair("edge", "web", 9.0, errors=9.0), meshes.pair("web", "api", 9.0, errors=9.0)]


def explain(diagnosis: Diagnosis, source: str, destination: str, **facts: Any) -> Reason:
    return why.explain(diagnosis, Path(source, destination, **{"callers": (WEB,), "callees": (API,)} | facts)).reason


def caller(service: str, upstream: str, **streak: Any) -> dict[str, Any]:
    """Return a sidecar with one upstream, and the fields of its streak if it has one."""
    common = {"Direction": "outbound", "Source": service, "Destination": upstream, "Listener": upstream}
    failures = [common | {"Count": 12, "Attempts": 12, "Since": 1.0, "Last": 15.0} | streak] if streak else []
    return meshes.sidecar(service) | {
        "Dependencies": {"Upstreams": [{"Name": upstream, "Service": upstream}]},
        "Observations": {"Failures": failures},
    }


def unreached(source: str, destination: str, text: str) -> dict[str, Any]:
    return meshes.refused(source, destination, 5.0) | {"RefusedBy": {"Reason": "unavailable", "Text": text}}


@pytest.mark.parametrize(
    ("code", "streak", "evidence"),
    [
        ("not-http", {"Reason": "bad-request", "Origin": "malformed", "Status": 400}, {}),
        ("app-hung", {}, {"app_probes": {("client-1", "db-1"): ProbeResult("hung", "its process is stopped")}}),
        ("sidecar-down", {}, {"rows": [app("db"), sidecar("db", output="it has disconnected")]}),
    ],
)
def test_a_problem_upstream_explains_errors_without_counters(code: str, streak: Any, evidence: Any) -> None:
    proxies = [caller("api", "db", **streak), meshes.sidecar("db", "n1" if "rows" in evidence else "client-1")]
    diagnosis = diagnose(meshes.traffic(ERRORS, proxies), **evidence)
    (problem,) = diagnosis.problems
    assert problem.code == code
    assert {"edge", "web"} <= set(problem.callers)
    assert [explain(diagnosis, *ends).code for ends in (("web", "api"), ("edge", "web"))] == [code, code]


def test_a_warning_upstream_or_a_problem_elsewhere_explains_nothing() -> None:
    rows = [app("db"), sidecar("db"), app("db", "n2", "refused"), sidecar("db", "n2")]
    rows += [app("other", output="refused"), sidecar("other")]
    diagnosis = diagnose(meshes.traffic(ERRORS, [caller("api", "db")]), rows)
    assert explain(diagnosis, "edge", "web").code == "app-errors"


def test_a_terminating_gateway_that_is_down_is_the_only_finding() -> None:
    row = app("egress", output="it has disconnected")
    diagnosis = diagnose(
        meshes.traffic([unreached("pay", "ext", "127.0.0.1:20001 cannot be reached: Connection refused")]),
        [replace(row, service=replace(row.service, kind=KIND_TERMINATING_GATEWAY))],
        entries={(KIND_TERMINATING_GATEWAY, "egress"): {"Services": [{"Name": "ext"}]}},
        services=frozenset(("ext", "egress", "pay")),
    )
    (problem,) = diagnosis.problems
    assert (problem.service, problem.callers) == ("egress", ("pay",))


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("subset v2 of inv has no instance", "its subset's Filter"),
        ("inv-1 refused: denied: no intention for peer us matches", "the operator of peer eu must allow pay"),
        ("inv-1 refused: app-down: cannot connect to the app: Connection refused", "start the application"),
        ("127.0.0.1:20050 cannot be reached: Connection refused", "start the sidecar"),
    ],
)
def test_a_stated_cause_is_not_called_unknown(error: str, advice: str) -> None:
    streak = caller("pay", "inv@eu.peer", Reason="exhausted", Origin="connection", Sample=error)
    for traffic in (meshes.traffic([unreached("pay", "inv@eu.peer", error)]), meshes.traffic([], [streak])):
        (problem,) = diagnose(traffic).problems
        assert advice in problem.remedy
        assert NO_CAUSE not in problem.remedy


def test_a_refused_probe_suggests_starting_the_sidecar() -> None:
    callee = replace(API, cluster="eu.peer", probe=ProbeResult("refused", "Connection refused", "127.0.0.1:20050"))
    assert explain(diagnose(), "web", "api", callees=(callee,)).remedy.startswith("nothing listens at that address")


def test_a_permission_that_denies_is_not_called_missing() -> None:
    intention = Intention("web", "api", permissions=(Permission("deny", HTTPMatch(path_prefix="/admin")),))
    policy = compile_policy([intention], False)
    decision = policy.decide_request(Identity(service="web"), "api", "", Request("GET", "/admin"))
    text = refusal_of(decision, "GET /admin", "web", "api").text
    pair = meshes.refused("web", "api", 5.0) | {"RefusedBy": {"Reason": "denied", "Text": text}}
    (problem,) = diagnose(meshes.traffic([pair]), decisions={("web", "api"): Decision.PER_REQUEST_WITH_DENY}).problems
    assert problem.text.endswith("has a permission that denies GET /admin.")
    verdict = Verdict(False, ("web", "api"), True, decision.outcome, fix=Fix(Case.DENY_PERMISSION))
    for remedy in (problem.remedy, explain(diagnose(), "web", "api", verdict=verdict).remedy):
        assert remedy.startswith("if that is not intended, change the permission")


def test_retried_connections_are_not_failed_calls() -> None:
    pair = meshes.pair("web", "api", 10.0, errors=5.0) | {"FailureReason": "connect-failed"}
    diagnosis = diagnose(meshes.traffic([pair], [caller("web", "api"), *(meshes.sidecar("api", n) for n in "ab")]))
    (warning,) = diagnosis.problems
    assert warning.text.startswith("an instance of api is starting or down")
    assert (warning.failing_per_second, diagnosis.is_healthy) == (0, True)
    assert explain(diagnosis, "web", "api").cause == NOTHING


@pytest.mark.parametrize(
    ("destination", "intentions", "code", "advice"),
    [
        ("far@dc2", [], "calls-denied", "create -datacenter dc2 front far"),
        ("far@dc2", [Intention("*", "far", action="deny")], "calls-denied", "create -datacenter dc2 front far"),
        ("far@dc2", [Intention("front", "far", action="deny")], "calls-denied-by-rule", "-replace -datacenter dc2"),
        ("far@eu.peer", [Intention("front", "far", action="deny")], "calls-denied", "the operator of peer eu"),
    ],
)
def test_the_caller_reports_a_denial_in_another_cluster(
    destination: str, intentions: list[Intention], code: str, advice: str
) -> None:
    http = {"Reason": "intention-denied", "Origin": "denied", "Status": 403, "Sample": "GET /: denied"}
    tcp = {"Reason": "exhausted", "Origin": "connection", "Sample": "far-1 refused: denied: by an intention"}
    for streak in (http, tcp):
        diagnosis = diagnose(meshes.traffic([], [caller("front", destination, **streak)]), intentions=intentions)
        (problem,) = diagnosis.problems
        assert (problem.code, diagnosis.is_healthy) == (code, code == "calls-denied-by-rule")
        assert problem.text.startswith(f"calls from front to {destination} are denied")
        assert advice in problem.remedy


def test_what_fails_now_outranks_past_failures() -> None:
    past = {"RecentCalls": 100, "RecentErrors": 6, "FailureReason": "server-error"}
    limited = meshes.refused("web", "api", 1.0) | {"RefusedBy": {"Reason": "limited", "Text": "too many"}}
    for pair, code in ((meshes.pair("web", "api", 0.0), ""), (limited, "rate-limited")):
        assert explain(diagnose(meshes.traffic([pair | past])), "web", "api").code == code
    proxy = caller("web", "api", Reason="bad-request", Origin="malformed", Status=400)
    diagnosis = diagnose(meshes.traffic([meshes.pair("web", "api", 0.0) | past], [proxy]))
    assert explain(diagnosis, "web", "api").code == "not-http"


def test_an_ambiguous_path_is_no_reason_to_change_the_protocol() -> None:
    proxy = caller("web", "api", Reason="bad-request", Origin="malformed", Status=400, RefusalKind="ambiguous-path")
    (problem,) = diagnose(meshes.traffic([meshes.pair("web", "api", 0.0)], [proxy])).problems
    assert "KEEP_UNCHANGED" in problem.remedy
    assert "tcp" not in problem.remedy


@pytest.mark.parametrize("dialed", [9020, 9002])
def test_a_local_service_port_that_differs_is_named(dialed: int) -> None:
    row = sidecar("api")
    row = replace(row, service=replace(row.service, proxy=ServiceProxy("api", "api-1", local_service_port=dialed)))
    pair = meshes.pair("web", "api", 9.0, errors=9.0) | {"FailureReason": "connect-failed"}
    diagnosis = diagnose(meshes.traffic([pair]), [app("api", port=9002), row])
    callee = replace(diagnosis.evidence.statuses_of("api")[0], probe=ProbeResult("app-down", "Connection refused"))
    for remedy in (diagnosis.problems[0].remedy, explain(diagnose(), "web", "api", callees=(callee,)).remedy):
        assert ("not to the registered port 9002" in remedy) == (dialed == 9020)
        assert (f"127.0.0.1:{dialed}" in remedy, "LocalServiceAddress" in remedy) == (True, True)


def test_a_refused_address_may_be_wrong() -> None:
    error = "mesh gateway: 127.0.0.1:8444 cannot be reached: Connection refused"
    assert "-wan-address" in diagnose(meshes.traffic([unreached("front", "far@dc2", error)])).problems[0].remedy


def test_why_mentions_errors_that_have_stopped_without_blaming_them() -> None:
    stopped = meshes.time_text(90.0)
    past = {"CallsPerSecond": 0.0, "ErrorsPerSecond": 0.0, "LastCall": stopped, "LastError": stopped}
    reason = explain(diagnose(meshes.traffic([meshes.pair("web", "api", 4.0, errors=2.0) | past])), "web", "api")
    assert reason.cause == "nothing"
    assert reason.text.startswith("no problem was found")
    assert reason.text.endswith(" ago: api-1 answered 500")
