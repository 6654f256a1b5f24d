"""``lictor why`` names the first obstacle for each kind of failed call."""

import shlex
import time
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.protocol.reports import AgentTraffic, PairTraffic
from node.observability.diagnosis import why
from node.observability.diagnosis.advice import Fix
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog.paths import HIDDEN
from node.observability.diagnosis.evidence import Decision
from node.observability.diagnosis.findings import CAUSES, Reason
from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Path, Share, Verdict
from node.observability.diagnosis.why import instance_problems
from node.observability.traffic.merge import traffic_of
from raftstate.model.proxy.observations import INBOUND, FailureStreak
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.catalog import NODE_WARNING, Check
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import API, WEB, explain
from tests.ui import meshes

CLOCK = "the clock of n2 is 900 s behind the servers'"


def _explain(fields: dict[str, Any]) -> Reason:
    """Explain the calls from web to api. ``pair`` and ``checks`` are evidence about the mesh."""
    fields = {"source": "web", "destination": "api", "callers": (WEB,), "callees": (API,)} | fields
    pairs, checks = [fields.pop("pair")] if "pair" in fields else [], fields.pop("checks", ())
    return explain(Path(**fields), traffic=meshes.traffic(pairs), checks=checks)


def _rejected(reason: str, text: str, *entry: str) -> dict[str, Any]:
    rejection = {"RefusedBy": {"Reason": reason, "Text": text}, "RefusalCause": {"Entry": entry}}
    return {"pair": meshes.refused("web", "api", 5.0) | rejection}


def _api(**changes: Any) -> tuple[InstanceStatus, ...]:
    fields = {name: getattr(API, name) for name in InstanceStatus.__struct_fields__}
    return (InstanceStatus(**fields | changes),)


def _tried(cause: str, text: str = "why", **changes: Any) -> tuple[InstanceStatus, ...]:
    return _api(probe=ProbeResult(cause, text, "10.0.0.2:20000"), **changes)


BROKEN: list[tuple[str, dict[str, Any], str, str]] = [
    # (cause, facts, words of the first line, words of the remedy)
    ("not-registered", {"callers": ()}, "web is not registered", "services register -name web"),
    ("not-registered", {"callees": (), "services": ("apis",)}, "api is not registered", "did you mean apis"),
    (
        "hidden",
        {"callees": (), "callee_gap": HIDDEN(what="api", permission="node:read")},
        "it needs node:read",
        "use a token",
    ),
    (
        "agent",
        {"callers": (InstanceStatus("web-1", "n1", agent_error="no heartbeat"),)},
        "n1, whose agent",
        "start the agent on n1",
    ),
    ("agent", {"callees": _api(agent_error="no heartbeat")}, "n2, whose agent", "start the agent on n2"),
    (
        "sidecar",
        {"callers": (InstanceStatus("web-1", "n1", sidecar_error="it has ended"),)},
        "web-1 on n1 has no running",
        "connect",
    ),
    ("sidecar", {"callees": _api(sidecar_error="it has ended")}, "api-1 on n2 has no running sidecar", "-name api"),
    ("upstream", {"uses_envoy": True, "is_external": True}, "Envoy, which cannot reach external", "connect proxy"),
    ("upstream", {"has_upstream": False}, "no upstream for api", "-upstreams api"),
    ("not-registered", {"is_gateway": True, "callers": ()}, "gateway web is not running", "lictor gateway web"),
    ("route", {"is_gateway": True, "has_upstream": False}, "gateway web has no route to api", "http-route"),
    ("route", {"route_error": "service-router 'api': x"}, "no route to api: service-router", "config chain api"),
    ("route", {"subset": "v2", "callees": ()}, "routed to subset v2 of api, which has no", "Filter of subset v2"),
    (
        "route",
        {"routed_to": ("old",), "routed_by": "service-resolver api"},
        "go to old: service-resolver api",
        "chain",
    ),
    (
        "unhealthy",
        {"callees": _api(check_error="'http': 503")},
        "no healthy instance, so calls fail: api-1 on n2 is failing",
        "health api",
    ),
    (
        "revoked",
        {"callers": (InstanceStatus("web-1", "n1", revocation="service web is revoked", is_service_revoked=True),)},
        "identity of web-1 is revoked",
        "restore -service web",
    ),
    ("denied", {"verdict": Verdict(False)}, "no intention allows web to call api", "create -from web -to api"),
    (
        "denied",
        {"verdict": Verdict(False, ("web", "api"), fix=Fix(Case.EXACT))},
        "denied by intention web => api",
        "-replace",
    ),
    (
        "denied",
        {"verdict": Verdict(False, ("WEB", "api"), fix=Fix(Case.DELETED))},
        "denied by intention WEB => api",
        "delete WEB api",
    ),
    (
        "denied",
        {"verdict": Verdict(False, ("web", "api"), True, "no permission covers it"), "request": ("GET", "/x")},
        "GET /x is denied by the permissions of intention web => api",
        "intentions get web api",
    ),
    (
        "clock",
        {"callees": _tried("expired-certificate"), "checks": [Check("n2", f"{NODE_WARNING}clock", output=CLOCK)]},
        CLOCK,
        "NTP",
    ),
    ("certificate", {"callees": _tried("expired-certificate", "it has expired")}, "it has expired", "lictor check"),
    ("certificate", {"callees": _tried("certificate", "is not valid yet")}, "is not valid yet", "lictor check"),
    (
        "port",
        {"callees": _tried("refused", "Connection refused")},
        "cannot be reached at 10.0.0.2:20000",
        "allow traffic",
    ),
    ("app", {"callees": _tried("app-down", "Connection refused")}, "api-1 on n2 is not accepting", "start the app"),
    ("app", {"callees": _tried("unusable-answer", "it reset")}, "sent web no valid response: it reset", "-name api"),
    (
        "errors",
        {"pair": meshes.pair("web", "api", 50.0, errors=49.0)},
        "98 % of the calls from web to api are failing; last error: api-1 answered 500",
        "watch its calls: lictor tap api",
    ),
    (
        "limited",
        _rejected(
            "limited",
            "web makes too many requests to api: 5 a second, by request-limits 'api'.",
            "request-limits",
            "api",
        ),
        "429: web makes too many requests to api: 5 a second, by request-limits 'api'",
        "lictor config read -kind request-limits -name api",
    ),
    (
        "token",
        _rejected("token", "its token has expired."),
        "api rejects requests from web: its token has expired",
        "docs/tasks/authentication.md#jwt-authentication",
    ),
    (
        "token",
        _rejected("token", "cannot verify the token: its issuer's keys are unavailable"),
        "keys are unavailable",
        "fix the jwt-provider",
    ),
    ("unclear", {"callees": _tried("draining")}, "does not accept the call", "log"),
    (
        "outside",
        {"callees": _api(lacks_gateway=True)},
        "no running terminating gateway serves it",
        "add api to a terminating-gateway",
    ),
    (
        "outside",
        {"callees": _tried("app-down", "db.example:5432: its certificate has expired"), "is_external": True},
        "the gateway api-1 on n2 cannot reach api: db.example:5432: its certificate has expired",
        "-forward-proxy flags; see docs/tasks/egress.md",
    ),
]


@pytest.mark.parametrize(("cause", "facts", "words", "remedy"), BROKEN)
def test_the_cause_is_named(cause: str, facts: dict[str, Any], words: str, remedy: str) -> None:
    found = _explain(facts)
    assert found.cause == cause, found
    assert words in found.text
    assert remedy in found.remedy


def test_every_cause_is_covered() -> None:
    assert {row[0] for row in BROKEN} == set(CAUSES) - {"nothing"}


def _with_failover(*probe_causes: str, **fields: Any) -> Path:
    """Return facts with one target for each cause, in the datacenters dc1, dc2 and so on."""
    callees = tuple(
        InstanceStatus("api-1", f"n@dc{n}", cluster=f"dc{n}", probe=ProbeResult(cause, cause))
        for n, cause in enumerate(probe_causes, 1)
    )
    targets = tuple(frozenset({(item.node, item.id)}) for item in callees)
    share = Share(100.0, "api", frozenset().union(*targets), failover=targets)
    return Path("web", "api", callers=(WEB,), callees=callees, shares=(share,), **fields)


@pytest.mark.parametrize(
    ("probes", "cause", "words"),
    [
        (("denied", ""), "denied", "denied by api-1 on n@dc1"),
        (("refused", "denied", ""), "denied", "denied by api-1 on n@dc2"),
        (("", "denied"), "nothing", "go to datacenter dc1"),
        (("app-down", ""), "nothing", "go to datacenter dc2"),
        (("refused", ""), "nothing", "nothing is blocking"),
        (("timeout", ""), "port", "calls fail over, with a delay unless the instance is ejected"),
        (("not-relayed", ""), "nothing", "go to datacenter dc2"),
        (("relay-timeout", ""), "port", "is ejected: the sidecar of api-1 on n@dc1 cannot be reached"),
        (("caller-hung", "caller-hung"), "sidecar", "is stopped or hung"),
        (("refused", "timeout"), "port", "(and 1 more with a problem)"),
    ],
)
def test_the_first_reachable_failover_target_decides(probes: tuple[str, ...], cause: str, words: str) -> None:
    found = explain(_with_failover(*probes))
    assert (found.cause, words in found.text) == (cause, True), found


def test_a_sidecar_that_does_not_respond_may_be_stopped() -> None:
    assert "stopped or hung" in explain(_with_failover("timeout")).remedy
    assert "stopped or hung" not in explain(_with_failover("refused")).remedy


GATEWAY = "the mesh gateway 10.0.0.1:8443"


@pytest.mark.parametrize(
    ("first", "second", "cause", "words"),
    [
        (ProbeResult("app-down"), ProbeResult(), "app", "Envoy does not fail over"),
        (ProbeResult("not-relayed", "", GATEWAY), ProbeResult(), "port", "Envoy does not fail over"),
        (ProbeResult("refused", "", GATEWAY), ProbeResult(), "port", "Envoy does not fail over"),
        (ProbeResult("refused"), ProbeResult(), "nothing", "Not verified: that Envoy has ejected api-1 on n@dc1"),
        (ProbeResult("not-relayed", "", GATEWAY, "down"), ProbeResult(), "nothing", "go to datacenter dc2"),
        (ProbeResult(path_problem="down"), ProbeResult(), "nothing", "go to datacenter dc2"),
        (ProbeResult(path_problem="down"), ProbeResult(path_problem="down"), "nothing", "go to datacenter dc1"),
    ],
)
def test_envoy_fails_over_only_on_known_health(
    first: ProbeResult, second: ProbeResult, cause: str, words: str
) -> None:
    facts = _with_failover("", "", uses_envoy=True)
    callees = (replace(facts.callees[0], probe=first), replace(facts.callees[1], probe=second))
    found = explain(replace(facts, callees=callees))
    assert (found.cause, words in found.text) == (cause, True), found


def test_a_failover_from_a_remote_upstream_is_reported() -> None:
    assert "go to" not in explain(replace(_with_failover("", ""), destination="api@dc1")).text
    assert "go to datacenter dc2" in explain(replace(_with_failover("refused", ""), destination="api@dc1")).text


def test_a_remote_instance_is_listed_with_its_check_or_gateway() -> None:
    probe = ProbeResult("refused", "Connection refused", GATEWAY, "no mesh gateway is healthy")
    assert instance_problems((*_api(cluster="dc2", check_error="'http'"), *_api(cluster="dc2", probe=probe)), "") == [
        "api-1 on n2: it is failing health check 'http'",
        f"api-1 on n2: through {GATEWAY}: Connection refused (no mesh gateway is healthy)",
    ]


def test_a_denial_names_the_failover_service() -> None:
    found = explain(_with_failover("", verdict=Verdict(False, service="backup")))
    assert found.remedy == "lictor intentions create -from web -to backup"


def _denials_by(service: str) -> dict[str, Any]:
    now = time.time()
    streak = FailureStreak("intention-denied", "denied", 403, INBOUND, "", "web", service, 50, 50, now - 20, now)
    observed = {"Failures": [msgspec.to_builtins(streak)]}
    traffic = meshes.traffic([meshes.refused("web", service, 5.0)])
    traffic["Sidecars"] = [
        {"Service": service, "Instance": f"{service}-1", "Node": "n2", "Ready": True, "Observations": observed}
    ]
    return traffic


@pytest.mark.parametrize(("is_allowed", "cause"), [(True, "route"), (False, "denied")])
def test_a_failover_targets_denials_do_not_block_an_allowed_request(is_allowed: bool, cause: str) -> None:
    keys = (frozenset({API.key}), frozenset({("n3", "backup-1")}))
    path = Path(
        "web",
        "front",
        callers=(WEB,),
        callees=(API,),
        routed_to=("api", "backup"),
        shares=(Share(100, "api", keys[0] | keys[1], failover=keys),),
        verdict=Verdict(is_allowed, service="api"),
        request=("GET", "/public"),
    )
    assert explain(path, traffic=_denials_by("backup")).cause == cause


@pytest.mark.parametrize("by_request", [True, False])
def test_the_denials_of_other_requests_do_not_block_an_allowed_one(by_request: bool) -> None:
    traffic = _denials_by("api")
    path = Path("web", "api", callers=(WEB,), callees=(API,), verdict=Verdict(by_request=by_request))
    assert explain(path, traffic=traffic).cause == "denied"
    assert explain(replace(path, request=("GET", "/public")), traffic=traffic).cause == "nothing"


def test_a_request_that_an_instances_intention_keeps_denying_is_denied() -> None:
    path = Path("web", "api", callers=(WEB,), callees=(API,), request=("GET", "/admin"))
    traffic = _denials_by("api")
    traffic["Pairs"][0]["RefusalCause"] = {"Kind": "deny-permission"}
    assert explain(path, traffic=traffic).cause == "nothing"
    assert explain(path, traffic=traffic, decisions={("web", "api"): Decision.PER_INSTANCE}).cause == "denied"


def test_one_good_instance_suffices() -> None:
    callees = (*_api(check_error="'http': 503"), *_tried("refused"), API)
    assert explain(Path("web", "api", callers=(WEB,), callees=callees)).cause == "nothing"
    both = explain(Path("web", "api", callers=(WEB,), callees=callees[:1] * 2))
    assert "and 1 more with a problem" in both.text


def test_a_partial_failure_is_reported_even_though_other_calls_succeed() -> None:
    most = Share(95, "subset v1 of api", frozenset({("n2", "api-1")}))
    there = Share(5, "subset v2 of api", frozenset({("n3", "api-2")}))

    def found(*canary: InstanceStatus, share: Share = there) -> str:
        reason = explain(Path("web", "api", callers=(WEB,), callees=(API, *canary), shares=(most, share)))
        return f"{reason.cause}: {reason.text}"

    led = "5 % of the calls to api are routed to subset v2 of api"
    assert found(share=Share(5, "subset v2 of api")) == f"route: {led}, which has no instances"
    assert found(InstanceStatus("api-2", "n3", check_error="'http': 503")).startswith(
        f"unhealthy: {led}: api has no healthy"
    )
    (refused,) = _tried("app-down", "Connection refused", id="api-2", node="n3")
    assert found(refused).startswith(f"app: {led}: the application api-2 on n3 is not accepting connections")
    assert found(InstanceStatus("api-2", "n3", probe=ProbeResult())).startswith("nothing: ")


def test_calls_go_to_no_instance_whose_check_fails() -> None:
    callees = (*_api(check_error="'http': 503"), *_tried("refused", "Connection refused"))
    found = explain(Path("web", "api", callers=(WEB,), callees=callees))
    assert (found.cause, "Connection refused" in found.text) == ("port", True)


def test_a_caller_with_a_problem_hides_no_cause_of_the_others() -> None:
    callers = (InstanceStatus("web-0", "n1", sidecar_error="it has ended"), WEB)
    assert explain(Path("web", "api", callers=callers, callees=(API,), verdict=Verdict(False))).cause == "denied"
    assert explain(Path("web", "api", callers=callers[:1], callees=(API,))).cause == "sidecar"


def test_no_intention_blocks_a_call_in_audit_mode() -> None:
    def found(verdict: Verdict) -> str:
        reason = explain(Path("web", "api", callers=(WEB,), callees=(API,), verdict=verdict))
        assert reason.cause == "nothing"
        return reason.text

    refused = found(Verdict(False, ("web", "api"), audited=True))
    assert refused.endswith("Audit mode is on; without it: denied by intention web => api")
    assert found(Verdict(True, audited=True)).endswith("Audit mode is on")


def test_problems_of_individual_instances_are_reported_once() -> None:
    statuses = (*_tried("denied", "no intention"), *_api(check_error="'http': 503"), WEB)
    assert instance_problems(statuses, "unhealthy") == ["api-1 on n2: no intention", "api-1 on n2: 'http': 503"]
    assert instance_problems(statuses, "denied") == ["api-1 on n2: 'http': 503"]


@pytest.mark.parametrize(
    ("changes", "unverified"),
    [
        ({"callees": _api(probe=None)}, "no instance could be probed"),
        ({"callers": (InstanceStatus("web", "", cluster="peer:us"),)}, "the caller's side in peer us"),
        ({"callees": _tried("", "not a Lictor sidecar", cluster="dc2")}, "the intentions of datacenter dc2"),
        ({"callees": _api(cluster="dc2"), "request": ("GET", "/")}, "the intentions of datacenter dc2"),
    ],
)
def test_an_unverified_call_is_not_declared_unblocked(changes: dict[str, Any], unverified: str) -> None:
    reason = explain(Path("web", "api", **{"callers": (WEB,), "callees": (API,)} | changes))
    assert (reason.cause, "nothing is blocking" in reason.text) == ("nothing", False)
    assert unverified in reason.text


@pytest.mark.parametrize(
    "changes",
    [
        {"callees": _api(cluster="peer:eu", check_error="'http'")},
        {"callees": _tried("revoked", cluster="peer:eu")},
        {"pair": meshes.pair("web", "api@eu.peer", 10.0, errors=10.0)},
    ],
)
def test_the_remedy_for_a_remote_service_is_in_its_cluster(changes: dict[str, Any]) -> None:
    remedy = _explain({"destination": "api@eu.peer", "callees": _api(cluster="peer:eu")} | changes).remedy
    assert ("peer eu" in remedy, "lictor" in remedy) == (True, False)


def test_a_root_that_is_not_valid_yet_needs_a_rotation() -> None:
    facts = Path("web", "api", callers=(WEB,), callees=_tried("certificate"), root_valid_from="2099-01-01T00:00:00Z")
    assert "not valid until 2099" in explain(facts).text
    assert "lictor ca rotate" in explain(facts).remedy


def _unreachable(destination: str, **evidence: Any) -> tuple[str, str]:
    """Return the remedies of ``status`` and ``why`` for calls that reach no instance, although a probe does."""
    rejection = {"RefusedBy": {"Reason": "unavailable", "Text": "timed out"}}
    diagnosis = diagnose(meshes.traffic([meshes.refused("web", destination, 1.0) | rejection]), **evidence)
    path = Path("web", destination, callers=(WEB,), callees=(API,))
    return diagnosis.problems[0].remedy, why.explain(diagnosis, path).reason.remedy


@pytest.mark.parametrize("destination", ["api", "a; b"])
def test_why_does_not_advise_itself_and_does_not_deny_a_stated_cause(destination: str) -> None:
    of_status, of_why = _unreachable(destination)
    assert of_status == f"fix the cause if the error names one; lictor why web {shlex.quote(destination)}"
    assert of_why == f"fix the cause if the error names one; {why.PATH_REMEDY}"


def test_a_name_does_not_change_which_advice_why_omits() -> None:
    assert _explain(_rejected("limited", "429", "http-route", "lictor why not")).remedy.endswith("'lictor why not'")


def test_a_failure_is_followed_to_the_upstream_that_causes_it() -> None:
    down = meshes.pair("api", "db", 9.0, errors=9.0) | {"FailureReason": "connect-failed", "FailedBy": "db-1 refused"}
    traffic = meshes.traffic([meshes.pair("web", "api", 9.0, errors=9.0), down])
    reason = explain(Path("web", "api", callers=(WEB,), callees=(API,)), traffic=traffic)
    assert (reason.cause, reason.code) == ("errors", "app-not-listening")
    assert reason.text.startswith("100 % of the calls to db are failing; last error: db-1 refused. As a result, ")
    assert reason.remedy.endswith("lictor catalog instances db")


@pytest.mark.parametrize(
    ("nodes", "reported", "blamed"), [(("n2", "n3"), "n3", ["n3"]), (("n2", "n3"), "", []), (("n2",), "", ["n2"])]
)
def test_an_ejection_is_not_blamed_on_another_host_with_the_same_id(
    nodes: tuple[str, ...], reported: str, blamed: list[str]
) -> None:
    ejected = {"Service": "api", "Instance": "api", "Node": reported, "Reason": "?", "Until": meshes.time_text(-20.0)}
    caller = meshes.sidecar("web") | {"Node": WEB.node, "Instance": WEB.id, "LeftOut": [ejected]}
    diagnosis = diagnose(meshes.traffic([], [caller]))
    path = Path("web", "api", callers=(WEB,), callees=tuple(InstanceStatus("api", node) for node in nodes))
    assert [item.node for item in why._with_reports(diagnosis, path).callees if item.ejection_reason] == blamed
    assert diagnosis.problems[0].text.startswith("api ? (on n3):" if reported else "api ?:")


def test_the_last_error_names_its_host() -> None:
    def report(last_error: float) -> AgentTraffic:
        row = PairTraffic("web", "api", "http", last_error=last_error, failed_by="api responded with 500")
        return AgentTraffic(pairs=(row,))

    (merged,) = traffic_of([("n1", report(1.0)), ("n2", report(3.0)), ("n3", report(2.0))], ())["Pairs"]
    pair = meshes.pair("web", "api", 50.0, errors=49.0) | {name: merged[name] for name in ("FailedBy", "FailedOn")}
    assert "last error: api responded with 500 (on n2)" in _explain({"pair": pair}).text


def test_an_envoy_that_waits_for_its_application_is_named() -> None:
    output = "waiting for the application to listen on port 8080"
    (waiting,) = _api(uses_envoy=True, alias_error=output)
    reason = _explain({"callees": (waiting,)})
    assert (reason.cause, reason.text.endswith(output)) == ("app", True)
    assert reason.remedy.startswith("start the application")
    assert _explain({"callees": (waiting, replace(API, id="api-2"))}).cause == "nothing"


def test_no_more_than_all_calls_fail() -> None:
    assert _explain({"pair": meshes.pair("web", "api", 50.0, errors=61.5)}).text.startswith("100 % of the calls")


def test_an_injected_fault_is_listed_if_calls_fail() -> None:
    sidecar = meshes.sidecar("api") | {"Tested": "calls to api are black-holed"}
    diagnosis = diagnose(meshes.traffic([meshes.pair("web", "api", 50.0, errors=49.0)], [sidecar]))
    (remark,) = why.explain(diagnosis, Path(source="web", destination="api", callers=(WEB,), callees=(API,))).remarks
    assert "black-holed" in remark
