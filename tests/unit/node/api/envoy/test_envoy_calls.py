"""How an agent interprets an Envoy's access log."""

from typing import Any

from google.protobuf import json_format

from node.api.envoy import envoy_calls, rbac, types
from node.api.envoy.envoy_calls import EnvoyCalls
from node.api.envoy.messages import LogMessage
from node.api.envoy.resources import resources
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.withdrawn_endpoints import HealthCheckAddress
from raftstate.model.proxy.traffic import CallerCounts
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import AUDIT, DENY, HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import DOMAIN, admits, make_snapshot

AT = 1_800_000_000.0
ONLY_A = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(path_exact="/a")),), id="i1")
NOT_ADMITTED = "TLS_error:|1:SSL routines::CERTIFICATE_VERIFY_FAILED:verify cert failed: SAN matcher, …:TLS_error_end"


def common(**more: Any) -> dict[str, Any]:
    uri = f"spiffe://{DOMAIN}/ns/default/dc/dc1/svc/web"
    shown = {"subject_alt_name": [{"uri": uri}], "subject": rbac.subject("web", "web-1")}
    return {"tls_properties": {"peer_certificate_properties": shown}, **more}


def http(path: str, details: str = "via_upstream") -> Any:
    entry = {
        "common_properties": common(),
        "request": {"request_method": "GET", "path": path},
        "response": {"response_code_details": details},
    }
    return json_format.ParseDict({"http_logs": {"log_entry": [entry]}}, LogMessage())


def tcp(stream: str, **more: Any) -> Any:
    entry = {"common_properties": common(stream_id=stream, **more)}
    return json_format.ParseDict({"tcp_logs": {"log_entry": [entry]}}, LogMessage())


def counted(snapshot: Snapshot, *logs: Any) -> list[CallerCounts]:
    calls = EnvoyCalls(lambda: snapshot, lambda: AT)
    for message in logs:
        calls.record(message)
    report = calls.report()
    assert report.mode == snapshot.mode
    return list(report.callers)


def test_requests_are_refused_or_audited_with_the_reason_and_without_their_query() -> None:
    denied = "rbac_access_denied_matched_policy[none]"
    (found,) = counted(make_snapshot(ONLY_A, protocol="http"), http("/b?key=secret", denied), http("/c"))
    assert (found.source, found.protocol, found.refusals, found.audited, found.calls) == ("web", "http", 1, 1, 1)
    assert found.refused_by.intention_id == "i1"
    assert found.refused_by.text.endswith("has no permission that allows GET /b.")
    assert found.audited_by.text.endswith("has no permission that allows GET /c.")
    assert found.last_refusal == found.last_audited == found.last_call == AT


def test_an_open_connection_counts_once_and_a_refused_handshake_only_with_a_valid_certificate() -> None:
    snapshot = make_snapshot(Intention("web", "backend", action=DENY))
    (found,) = counted(
        snapshot,
        tcp("1"),
        tcp("1"),
        tcp("2", downstream_transport_failure_reason=NOT_ADMITTED),
        tcp("3", downstream_transport_failure_reason="TLS_error: verify cert failed: X509_verify_cert: …"),
    )
    assert (found.audited, found.refusals) == (1, 1)
    assert found.refused_by.text == "The intention from web to backend denies the call."


def test_a_revoked_caller_is_labelled_revoked_and_one_without_a_certificate_anonymous() -> None:
    snapshot = make_snapshot(revocations=(Revocation("instance", "web-1", service="web"),))
    (found,) = counted(snapshot, tcp("1", connection_termination_details="rbac_access_denied_matched_policy[x]"))
    assert (found.refusals, found.refused_by.reason) == (1, "revoked")
    assert "web-1 is revoked" in found.refused_by.text
    stranger = json_format.ParseDict({"tcp_logs": {"log_entry": [{"common_properties": {}}]}}, LogMessage())
    assert counted(snapshot, stranger) == []


def test_remembered_state_is_bounded(monkeypatch: Any) -> None:
    monkeypatch.setattr(envoy_calls, "CONNECTIONS_MAX", 3)
    calls = EnvoyCalls(make_snapshot, lambda: AT)
    for number in range(10):
        calls.record(tcp(str(number)))
    assert len(calls._connections) == 3


def test_audit_mode_allows_everyone_and_uses_shadow_rules() -> None:
    web, other = Identity("web", "web-1"), Identity("other", "other-1")
    snapshot = make_snapshot(Intention("web", "backend", action="allow"), mode=AUDIT)
    made = resources(snapshot, check_address=HealthCheckAddress("127.0.0.1", 8502, "backend-1-sidecar-proxy"))
    config = made[types.EXTENSION][types.NETWORK_RBAC]["typed_config"]
    assert admits(config["rules"]["policies"], other)
    assert admits(config["shadow_rules"]["policies"], web)
    assert not admits(config["shadow_rules"]["policies"], other)
    enforced = resources(make_snapshot(*snapshot.intentions))
    config = enforced[types.EXTENSION][types.NETWORK_RBAC]["typed_config"]
    assert not admits(config["rules"]["policies"], other)
    assert "shadow_rules" not in config
