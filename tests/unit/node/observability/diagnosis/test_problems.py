"""Each problem is reported once, with its cause and the affected calls, most severe first."""

import time
from typing import Any

import msgspec
import pytest

from node.backend.protocol.consensus_rpcs import ProbedServer, ServerState
from node.observability.diagnosis.evidence import Decision, Servers
from node.observability.diagnosis.findings import DEGRADED, REFUSED, STOPPED, WARNING, Problem
from raftstate.model.proxy.observations import ABANDONED
from raftstate.model.proxy.request_tests import MirrorCounts
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts, split_flags
from raftstate.model.proxy.traffic import CONNECT_FAILED, GRPC_ERROR, INJECTED_FAULT, SERVER_ERROR
from raftstate.model.rows.catalog import (
    CRITICAL,
    NODE_WARNING,
    SERF_HEALTH,
    Check,
    InstanceHealth,
)
from raftstate.model.values.clusters import cluster_of, qualified_name
from tests.support.diagnosis.findings import app, found, sidecar, unavailable
from tests.ui import meshes


def test_a_healthy_mesh_has_no_problems() -> None:
    assert found([meshes.pair("web", "api", 5.0, 3.0)], [app("api"), sidecar("api")]) == []


def test_a_stopped_container_is_the_cause_and_a_restart_keeps_the_namespace() -> None:
    def remedy(flags: str, output: str, app_output: str = "") -> str:
        row = sidecar("box", output=output)
        reason = DownReason.DETACHED if "not attached" in output else DownReason.UNKNOWN
        facts = SidecarFacts(namespace_flags=split_flags(flags), down_reason=reason)
        check = msgspec.structs.replace(row.checks[0], definition=facts.to_definition())
        service = msgspec.structs.replace(row.service, id="box-1-sidecar-proxy")
        checks = (msgspec.structs.replace(check, service_id=service.id),)
        (one,) = found(instances=[app("box", output=app_output), InstanceHealth(row.node, service, checks)])
        assert "not attached" not in output or "not running either" not in one.text
        return one.remedy

    for app_output in ("", "refused"):
        assert "start the container" in remedy("-container box", "the sidecar is not attached to it", app_output)
        assert "create the network" in remedy("-netns /run/netns/a", "the sidecar is not attached to it", app_output)
        assert "-sidecar-for box-1 -transparent -- CMD" in remedy("-transparent -- CMD", "disconnected", app_output)


def test_one_dead_database_is_one_problem() -> None:
    pairs = [
        meshes.pair("web", "api", 10.0, 5.0, errors=9.0),
        meshes.pair("app", "api", 2.0, 5.0, errors=2.0),
        unavailable("api", "db", 11.0),
        meshes.pair("web", "cart", 10.0, 5.0),
    ]
    (one,) = found(pairs, [app("db", output="connection refused"), sidecar("db")])
    assert (one.cause, one.level, one.service, one.callers) == ("unhealthy", STOPPED, "db", ("api", "app", "web"))
    assert one.text == (
        "no instance of db is healthy: db-1 on n1 is failing health check 'http': connection refused. "
        "Calls from api, app and web are failing"
    )
    assert one.remedy == "fix the application or its health check: lictor health db"


def test_a_limit_that_rejects_requests_is_reported_with_its_location() -> None:
    text = "web makes too many requests to api: the limit is 10 requests a second in all, by request-limits 'api'."
    why = {"Reason": "limited", "IntentionID": "", "Text": text}
    (one,) = found([meshes.refused("web", "api", 5.0) | {"RefusedBy": why}])
    assert (one.cause, one.level, one.service, one.text) == ("limited", WARNING, "api", text[:-1])
    assert one.remedy == "if the limit is too low, raise it: lictor config read -kind request-limits -name api"
    cause = {"Detail": "", "Entry": ["service-defaults", "it's, by me"]}
    (one,) = found([meshes.refused("web", "api", 5.0) | {"RefusedBy": why, "RefusalCause": cause}])
    assert "-kind service-defaults" in one.remedy


def test_a_services_own_errors_are_not_blamed_on_occasional_rejections() -> None:
    pairs = [meshes.pair("web", "api", 10.0, 5.0, errors=9.0), meshes.refused("api", "stats", 0.1)]
    errors, denied = found(pairs)
    assert (errors.cause, errors.service, errors.source, errors.level) == ("errors", "api", "", STOPPED)
    assert (
        errors.text
        == "90 % of the calls to api are failing; last error: api-1 answered 500. Calls from web are failing"
    )
    assert (denied.cause, denied.source, denied.service, denied.level) == ("denied", "api", "stats", REFUSED)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("connect-failed", "start the application"),
        ("no-response", "may be hung"),
        ("server-error", "watch its calls"),
        ("injected-fault", "stop the test"),
        ("invalid-response", "watch its calls"),
    ],
)
def test_the_remedy_follows_the_reason_code_and_not_the_text(reason: str, advice: str) -> None:
    failure = {"FailedBy": "api-1 failed on purpose", "FailureReason": reason}
    (one,) = found([meshes.pair("web", "api", 10.0, 5.0, errors=5.0) | failure])
    assert advice in one.remedy


def test_the_remedy_for_errors_shows_calls_that_exist() -> None:
    for reason, remedy in (
        (SERVER_ERROR, "check the application's log, and watch its calls: lictor tap api"),  # it has no protocol
        (
            INJECTED_FAULT,
            "to stop the test early: lictor config delete -kind request-tests -name api",
        ),
        (
            ABANDONED,
            "unless clients disconnected early, the application may be hung, or a firewall may block its port: "
            "check its log and the firewall, or restart it; to watch its calls: lictor tap api",
        ),
        (GRPC_ERROR, "check the application's log, and watch its calls: lictor tap api"),
        (
            CONNECT_FAILED,
            "start the application, and check that it listens on the registered port, at its sidecar's "
            "LocalServiceAddress (by default 127.0.0.1), and that no firewall blocks that port: lictor catalog "
            "instances api",
        ),
    ):
        pair = meshes.pair("web", "api", 10.0, 5.0, errors=5.0) | {
            "FailedBy": "api-1 failed",
            "FailureReason": reason,
        }
        (one,) = found([pair])
        assert one.remedy == remedy
    outside = {"Service": "api", "Trouble": "", "CertificateExpires": ""}
    traffic = meshes.traffic([pair], [meshes.sidecar("egress") | {"Outside": [outside]}])
    assert found(traffic=traffic)[0].remedy == "lictor why web api"
    outside["Trouble"] = "its certificate is not for api.example"
    (one,) = found(traffic=traffic)
    assert (one.cause, one.callers, "api.example" in one.text) == ("outside", ("web",), True)


def test_a_revoked_identity_is_reported_as_the_callers_problem() -> None:
    text = "The sidecar of web sent the call to no instance: our own identity is revoked: service web is revoked."
    pairs = [unavailable("web", name, 9.0) for name in ("api", "db")]
    (one,) = found([pair | {"RefusedBy": pair["RefusedBy"] | {"Text": text}} for pair in pairs])
    assert (one.service, one.level) == ("web", STOPPED)
    assert one.text.startswith("web cannot reach its upstreams: its identity is revoked: service web is revoked")
    coded = {"Reason": "revoked", "IntentionID": "", "Text": "Other words."}
    cause = {"Detail": "service web is revoked.", "Entry": []}
    assert found([pair | {"RefusedBy": coded, "RefusalCause": cause} for pair in pairs]) == [one]


def test_errors_clear_once_calls_have_succeeded_for_a_while() -> None:
    often = meshes.pair("web", "api", 10.0, 5.0, errors=5.0)
    assert len(found([often])) == 1
    assert found([often | {"LastError": meshes.time_text(6.0)}]) == [], "the rate is of the last ten seconds"
    seldom = meshes.pair("web", "api", 10.0, 5.0, errors=0.2) | {"LastError": meshes.time_text(6.0)}
    assert len(found([seldom])) == 1


def test_services_in_a_failure_cycle_are_reported() -> None:
    pairs = [meshes.pair(a, b, 1.0, 5.0, errors=1.0) for a, b in (("a", "b"), ("b", "c"), ("c", "a"))]
    assert {one.cause for one in found(pairs)} == {"errors"}


def test_a_sidecar_that_is_down_is_distinguished_from_a_dead_app() -> None:
    (one,) = found((), [app("db"), sidecar("db", output="the sidecar has disconnected")])
    assert (one.cause, one.level) == ("sidecar", STOPPED)
    assert one.text.startswith("nobody can call db: db-1 on n1 has no running sidecar")
    assert "lictor connect" in one.remedy
    (one,) = found((), [app("web", port=0), sidecar("web", output="the sidecar has disconnected")])
    assert one.text.startswith("web cannot reach its upstreams: web-1 on n1 has no running sidecar")


def test_maintenance_is_distinguished_from_failure() -> None:
    check = Check("n1", "_service_maintenance:db-1", status=CRITICAL, notes="new disk", service_id="db-1")
    row = msgspec.structs.replace(app("db"), checks=(check,))
    (one,) = found((), [row, sidecar("db")])
    assert one.text == "no instance of db is healthy: db-1 on n1 is in maintenance mode: new disk"
    assert one.remedy == "when maintenance is finished, on n1: lictor maint -disable -service db-1"


def test_an_external_service_needs_no_sidecar() -> None:
    (one,) = found((), [app("ntp"), app("ntp", "n2", output="timeout")])
    assert (one.cause, one.level) == ("unhealthy", WARNING)
    assert one.text.startswith(
        "1 of 2 instances of ntp are unavailable: ntp-1 on n2 is failing health check 'http': timeout"
    )


def test_an_unresponsive_agent_is_one_problem_for_all_its_services() -> None:
    rows = [app("db", silent=True), app("cart", silent=True), app("api", silent=True), app("api", "n2")]
    silent = Check("n1", SERF_HEALTH, status=CRITICAL, output="no heartbeat")
    (one,) = found([unavailable("web", "cart", 2.0)], rows, checks=[silent])
    assert (one.cause, one.node, one.level, one.callers) == ("agent", "n1", STOPPED, ("web",))
    assert "Reachable only if their sidecars still run: cart and db. Calls from web are failing" in one.text


def test_loss_of_quorum_comes_first_and_its_servers_are_not_reported_separately() -> None:
    down = [Check(f"s{n}", SERF_HEALTH, status=CRITICAL) for n in (2, 3)]
    lost = "2 of 3 servers are down: s2, s3"
    names = frozenset(("s1", "s2", "s3"))
    servers = Servers(names)
    traffic = meshes.traffic([meshes.refused("web", "api", 99.0)]) | {"Silent": ["s2", "s3"]}
    first, second = found(servers=Servers(names, lost), checks=down, traffic=traffic)
    assert (first.cause, second.cause) == ("quorum", "denied")
    assert first.text.startswith(lost)
    assert [one.node for one in found(servers=Servers(names, silent_s={"s3": 9.0}))] == ["s3"]
    (one,) = found(servers=servers, checks=down[:1])
    assert (one.cause, one.level) == ("server", DEGRADED)
    assert one.text == "server s2 is down; the cluster is still available, and needs 2 of 3 servers for quorum"
    assert one.remedy.startswith("on s2: systemctl start lictor-agent;")
    (one,) = found(servers=servers, checks=down[:1], is_local=True)
    assert one.remedy == (
        "start its agent, or in a local cluster: lictor cluster up; if paused: lictor cluster resume; "
        "if partitioned: lictor cluster heal"
    )


def test_a_rejection_clears_with_its_cause() -> None:
    old = meshes.refused("web", "api", 0.0)
    assert [one.cause for one in found([old])] == ["denied"]
    assert found([old], decisions={("web", "api"): Decision.ALLOWED}) == []
    assert found([old], now=time.time() + 3600) == []
    assert found([unavailable("web", "db", 0.0)]) == [], "nobody calls now, and it has an instance again"


def test_one_intention_is_one_problem() -> None:
    pairs = [meshes.refused(f"web-{n}", "db", 1.0, "all-to-db") for n in range(5)]
    (one,) = found(pairs)
    assert one.text.startswith("calls from web-0, web-1, web-2 and 2 more to db are denied: ")
    assert one.failing_per_second == 5.0


def test_an_ejected_instance_is_reported_unless_its_service_is_failing() -> None:
    until = meshes.time_text(-20.0)
    out = [{"Service": "api", "Instance": "api-2", "Reason": "answered 500 too often in a row", "Until": until}]
    sidecars = [meshes.sidecar(name) | {"LeftOut": out} for name in ("cart", "web")]
    (one,) = found(traffic=meshes.traffic([meshes.pair("web", "api", 9.0, 5.0)], sidecars))
    assert (one.cause, one.level, one.service) == ("left-out", WARNING, "api")
    assert one.text.startswith("api-2 answered 500 too often in a row: it is temporarily ejected by cart and web")
    (one,) = found(traffic=meshes.traffic([meshes.pair("web", "api", 9.0, 5.0, errors=9.0)], sidecars))
    assert one.cause == "errors"
    assert found(traffic=meshes.traffic([], sidecars), now=time.time() + 60) == []


@pytest.mark.parametrize("service", ["api", "api@eu.peer"])
@pytest.mark.parametrize("cause", ["unresponsive", "unreachable"])
def test_the_remedy_for_an_ejection_follows_its_cause(service: str, cause: str) -> None:
    out = {"Service": service, "Instance": "api-2", "Reason": "?", "Until": meshes.time_text(-20.0), "Cause": cause}
    (one,) = found(traffic=meshes.traffic([], [meshes.sidecar("web") | {"LeftOut": [out]}]))
    assert ("firewall" in one.remedy, "application's log" in one.remedy) == (True, False)
    assert ("mesh gateways" in one.remedy) == ("@" in service)


@pytest.mark.parametrize(
    ("calls", "last_call_age_s", "level", "text"),
    [
        (9.0, 0.0, DEGRADED, "10 % of the calls from web to api are not accepted by an instance"),
        (0.25, 0.0, STOPPED, "80 % of the calls from web to api are not accepted by an instance"),
        (9.0, 6.0, STOPPED, "calls from web cannot reach any instance of api"),
        (0.0, 0.0, STOPPED, "calls from web cannot reach any instance of api"),
    ],
)
def test_an_outage_is_total_only_if_no_call_succeeds(
    calls: float, last_call_age_s: float, level: int, text: str
) -> None:
    times = {"LastCall": meshes.time_text(last_call_age_s), "LastRefusal": meshes.time_text(0.0)}
    (one,) = found([unavailable("web", "api", 1.0) | times | {"CallsPerSecond": calls}])
    assert (one.level, one.text.partition(":")[0]) == (level, text)


def test_an_empty_subset_is_no_outage_of_all_instances() -> None:
    entries = {("service-resolver", "api"): {"Name": "api", "Subsets": {"v2": {"Filter": "Service.Tags == v2"}}}}
    failed = unavailable("web", "api", 1.0)
    (one,) = found([failed], [app("api"), sidecar("api")], entries=entries)
    assert one.text.startswith("calls from web to a subset of api fail")


@pytest.mark.parametrize(
    ("has_failover", "age_s", "is_failing"), [(True, 8.0, False), (True, 1.0, True), (False, 8.0, True)]
)
def test_calls_that_failed_before_a_failover_are_not_failing(
    has_failover: bool, age_s: float, is_failing: bool
) -> None:
    """The failover target's calls do not count for this pair, and TCP calls to a peer are not reported at all."""
    resolver = {"Name": "api", "Failover": {"*": {"Targets": [{"Peer": "eu"}]}} if has_failover else None}
    times = {"LastCall": meshes.time_text(12.0), "LastRefusal": meshes.time_text(age_s)}
    (one,) = found([unavailable("web", "api", 2.0) | times], entries={("service-resolver", "api"): resolver})
    assert one.callers == (("web",) if is_failing else ())
    assert (one.level, "failover" in one.text) == ((STOPPED, False) if is_failing else (WARNING, True))


@pytest.mark.parametrize(
    ("target", "name"),
    [({"Service": "backup"}, "backup"), ({"Peer": "eu"}, qualified_name("api", cluster_of("", "eu")))],
)
def test_a_failover_target_that_serves_calls_is_named(target: dict[str, str], name: str) -> None:
    """Calls that were hanging when the failover began keep timing out for a while."""
    entries = {("service-resolver", "api"): {"Name": "api", "Failover": {"*": {"Targets": [target]}}}}
    failed = unavailable("web", "api", 2.0) | {
        "LastCall": meshes.time_text(12.0),
        "LastRefusal": meshes.time_text(0.0),
    }
    served = meshes.pair("web", name, 5.0, 3.0) | {"LastCall": meshes.time_text(0.0)}
    (one,) = found([failed, served], entries=entries)
    assert (one.level, one.text.rpartition(". ")[2]) == (WARNING, f"New calls fail over to {name}")
    for change in ({"LastCall": meshes.time_text(6.0)}, {"Source": "cron"}, {"Destination": "db"}):
        assert [item.level for item in found([failed, served | change], entries=entries)] == [STOPPED]


@pytest.mark.parametrize(
    ("modes", "entry_mode", "is_reported"),
    [
        (["audit"], "audit", True),
        (["enforce", "audit"], "enforce", True),
        (["enforce"], "enforce", False),
        ([], "audit", True),
        ([], "enforce", False),
    ],
)
def test_audited_calls_are_reported_only_while_audit_mode_lasts(modes, entry_mode, is_reported) -> None:
    proxies = [meshes.sidecar("api", f"n{number}") | {"Intentions": mode} for number, mode in enumerate(modes)]
    entries = {("proxy-defaults", "global"): {"Meta": {"lictor-intentions": entry_mode}}}
    rows = found(traffic=meshes.traffic([meshes.audited("web", "api", 2.0)], proxies), entries=entries)
    assert ("audited" in {one.cause for one in rows}) == is_reported


def test_warnings_come_last() -> None:
    clock = Check("n1", f"{NODE_WARNING}clock", status="warning", output="the clock of n1 is 9 s behind")
    proxy = meshes.sidecar("api", trouble="no certificate") | {"Intentions": "audit"}
    traffic = meshes.traffic([meshes.audited("web", "api", 2.0)], [proxy])
    rows = found(checks=[clock], traffic=traffic | {"Silent": ["n7"]})
    assert {one.level for one in rows} == {WARNING}
    assert sorted(one.cause for one in rows) == ["audited", "sidecar", "silent", "warning"]


def test_unreachable_external_services_and_expiring_certificates_are_reported() -> None:
    def outside(**more: Any) -> list[Problem]:
        one = {"Service": "bank", "Trouble": "", "CertificateExpires": "2099-01-01T00:00:00Z"} | more
        return found(traffic=meshes.traffic([], [meshes.sidecar("egress") | {"Outside": [one]}] * 2), now=time.time())

    assert outside() == outside(CertificateExpires="") == []
    (refused,) = outside(Trouble="bank.example:443: Connection refused")
    assert (refused.level, refused.service) == (DEGRADED, "bank")
    assert "): bank.example:443: Connection refused" in refused.text
    (ending,) = outside(CertificateExpires="2001-01-01T00:00:00Z")
    assert (ending.level, "its certificate expires on 2001-01-01" in ending.text) == (WARNING, True)


def test_injected_faults_and_mirrors_are_reported_with_comparisons_and_drop_reasons() -> None:
    def tested(*copied: MirrorCounts) -> Problem:
        done = {
            "Tested": "all requests are copied to next, by request-tests 'api'",
            "TestedBy": "api",
            "Copied": [msgspec.to_builtins(one) for one in copied],
        }
        (one,) = found(traffic=meshes.traffic([], [meshes.sidecar("api") | done] * 2))
        return one

    one = tested(
        MirrorCounts(
            "next",
            same_status=3,
            other_status=1,
            last_difference="404 in place of 200",
            request_s=0.04,
            mirror_s=0.08,
        )
    )
    assert (one.cause, one.level, one.service) == ("tested", WARNING, "api")
    assert one.text == (
        "api: all requests are copied to next, by request-tests 'api'; next responded to 8 mirrored requests, "
        "75 % with the same status "
        "(last difference: 404 in place of 200), in an average of 20.0 ms (originals: 10.0 ms)"
    )
    assert one.remedy == "to stop the test early: lictor config delete -kind request-tests -name api"
    assert tested(MirrorCounts("next", no_response=4)).remedy == "lictor why api next"


@pytest.mark.parametrize("reason", ["connect-failed", "no-response", "abandoned"])
def test_the_remedy_for_an_unreachable_app_mentions_a_firewall(reason: str) -> None:
    (one,) = found([meshes.pair("web", "api", 10.0, 5.0, errors=5.0) | {"FailureReason": reason}])
    assert "firewall" in one.remedy


def test_an_invalid_response_from_an_external_service_suggests_tls_origination() -> None:
    pair = meshes.pair("web", "api", 10.0, 5.0, errors=5.0) | {"FailureReason": "invalid-response"}
    egress = meshes.sidecar("egress") | {"Outside": [{"Service": "api", "Trouble": "", "CertificateExpires": ""}]}
    (one,) = found(traffic=meshes.traffic([pair], [egress]))
    assert one.remedy.startswith("if it expects TLS, set its CAFile and SNI")


def test_an_instance_whose_agent_is_cut_off_may_still_get_calls() -> None:
    stopped = [app("db"), sidecar("db", output="disconnected")]
    problems = found(instances=[*stopped, app("db", "n2", silent=True), sidecar("db", "n2")])
    assert problems[0].text.startswith("calls to db fail unless its sidecars on n2 still run")


def test_the_app_is_not_blamed_for_an_injected_black_hole() -> None:
    pair = meshes.pair("web", "api", 5.0, errors=5.0) | {"FailureReason": ABANDONED}
    traffic = meshes.traffic([pair], [meshes.sidecar("api") | {"Tested": "connections are black-holed"}])
    for callers, advice in (([], "lictor cluster heal"), (["web"], "lictor cluster heal"), (["cron"], "may be hung")):
        entries = {("request-tests", "api"): {"Connections": [{"Action": "blackhole", "Callers": callers}]}}
        assert advice in found(traffic=traffic, entries=entries)[0].remedy


@pytest.mark.parametrize(
    ("is_local", "is_port_closed", "remedy"),
    [
        (True, True, "start them: lictor cluster up"),
        (True, False, "they are paused or partitioned"),
        (False, True, "on each of them: systemctl start lictor-agent"),
        (False, False, "check that their hosts are up"),
    ],
)
def test_a_lost_quorum_has_the_one_remedy_that_fits(is_local: bool, is_port_closed: bool, remedy: str) -> None:
    down = ProbedServer("s2", "10.0.0.2:8300", ServerState.UNREACHABLE, is_port_closed=is_port_closed)
    (one,) = found(servers=Servers(frozenset(["s2"]), "no leader"), probed_servers=[down], is_local=is_local)
    assert one.remedy.startswith(remedy)
    assert "; if" not in one.remedy


def test_an_ejected_instance_is_named_once() -> None:
    out = {
        "Service": "api",
        "Instance": "api-2",
        "Reason": "api-2 refused the call",
        "Until": meshes.time_text(-20.0),
    }
    (one,) = found(traffic=meshes.traffic([], [meshes.sidecar("web") | {"LeftOut": [out]}]))
    assert one.text.startswith("api-2 refused the call: ")
    assert one.remedy.endswith("lictor tap api"), "without a protocol, a filter by status is refused"


def test_a_filter_by_status_is_advised_if_the_service_has_a_protocol() -> None:
    entries = {("service-defaults", "api"): {"Protocol": "http"}}
    (one,) = found([meshes.pair("web", "api", 10.0, 5.0, errors=5.0)], entries=entries)
    assert one.remedy.endswith("lictor tap api -status 5xx")
    (one,) = found([meshes.pair("web", "api", 10.0, 5.0, errors=5.0)], entries={("proxy-defaults", "global"): {}})
    assert one.remedy.endswith("lictor tap api")
