"""What a sidecar admits in each mode and state of its configuration."""

from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from proxy.admission.authorizer import DECISIONS_MAX, Authorizer
from proxy.admission.traffic import InboundTraffic
from proxy.authz import Request
from proxy.config.configuration import Configuration
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import AppPort, SidecarUpdate
from raftstate.model.rows.intention import AUDIT, ENFORCE, RECORD, HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from tests.support.envoy.xds import make_snapshot

WEB = Identity("web")
READS = Intention("web", "backend", permissions=(Permission("allow", HTTPMatch(methods=("GET",))),))


class Sidecar:
    def __init__(self, mode: str = ENFORCE, **registration: Any) -> None:
        self.config = Configuration()
        self.metrics = Metrics()
        self.callers = InboundTraffic(self.config, self.metrics).callers
        self.authorizer = Authorizer(self.config, self.callers, self.metrics)
        self.push(
            self=replace(make_snapshot().self, **registration), intentions=(READS,), default_allow=False, mode=mode
        )

    def push(self, /, **sections: Any) -> None:
        self.config.apply(SidecarUpdate(version=1, **sections))
        self.authorizer.authorize(WEB)

    def allows(self, method: str, caller: Identity = WEB) -> bool:
        return self.authorizer.authorize_request(caller, Request(method, "/")).allowed


@pytest.mark.parametrize("section", ["self", "policy"])
async def test_nothing_is_allowed_while_a_section_is_unknown(section: str) -> None:
    sidecar = Sidecar(AUDIT, protocol="http")
    setattr(sidecar.config, section, None)
    assert not sidecar.allows("GET")
    assert not sidecar.authorizer.authorize(Identity("web", "new")).allowed


@pytest.mark.parametrize("mode", [ENFORCE, RECORD, AUDIT])
async def test_only_audit_mode_lets_a_denied_request_pass_and_never_from_a_peer(mode: str) -> None:
    sidecar = Sidecar(mode, protocol="http")
    assert [sidecar.allows(method) for method in ("GET", "GET", "PUT")] == [True, True, mode == AUDIT]
    assert not sidecar.allows("GET", Identity.named("web@eu.peer"))
    assert sum(sidecar.metrics.counters.values()) == (mode == AUDIT)
    sidecar.push(registered=False)
    assert (sidecar.authorizer.authorize(WEB).allowed, sidecar.authorizer.audits(WEB)) == (False, False)


async def test_permissions_make_a_tcp_service_speak_http_except_on_a_named_port_or_in_audit_mode() -> None:
    for mode, port, protocol in product((ENFORCE, AUDIT), ("", "admin"), ("tcp", "http")):
        sidecar = Sidecar(mode, protocol=protocol, port_name=port)
        decision = sidecar.authorizer.authorize(WEB)
        expected = protocol == "http" or (mode, port) == (ENFORCE, "")
        assert (decision.allowed, sidecar.authorizer.needs_http(decision)) == (expected, expected)
        sidecar.push(intentions=(), default_allow=True)
        assert sidecar.authorizer.authorize(WEB).allowed


async def test_a_recording_is_complete_only_if_it_began_before_the_first_request() -> None:
    sidecar = Sidecar(RECORD, protocol="http")
    sidecar.allows("GET")
    sidecar.push(mode=AUDIT)
    assert sidecar.callers.recording_since == 0
    sidecar.push(mode=ENFORCE)
    assert sidecar.callers.recording_since is None
    sidecar.push(mode=RECORD)
    assert sidecar.callers.recording_since > 0


async def test_a_request_to_another_port_makes_a_later_recording_incomplete() -> None:
    sidecar = Sidecar(protocol="http")
    sidecar.allows("GET")
    sidecar.config.apply(SidecarUpdate(version=2, mode=RECORD))
    Authorizer(sidecar.config, sidecar.callers, sidecar.metrics).authorize(WEB)
    assert sidecar.callers.recording_since > 0


async def test_a_decision_is_reused_until_the_policy_changes_or_the_cache_is_full() -> None:
    sidecar = Sidecar(port_name="admin")  # the denial on a TCP port is built for each decision
    authorize = sidecar.authorizer.authorize
    first = authorize(WEB)
    for number in range(1, DECISIONS_MAX):
        authorize(Identity("other", str(number)))
    assert authorize(WEB) is first
    authorize(Identity("one-more"))
    assert authorize(WEB) is not first


async def test_claim_headers_are_stripped_on_every_port_that_is_not_declared_as_tcp() -> None:
    ports = AppPort("main", 80, "tcp"), AppPort("raw", 81, "tcp", opaque=True)
    for port, expected in (("", True), ("main", True), ("raw", False)):
        sidecar = Sidecar(protocol="tcp", port_name=port, ports=ports)
        sidecar.push(intentions=(), default_allow=True)
        decision = sidecar.authorizer.authorize(WEB)
        assert not sidecar.authorizer.needs_http(decision)
        sidecar.config.claim_headers = frozenset({b"x-user"})
        assert sidecar.authorizer.needs_http(decision) == expected, port
    sidecar.config.self = None
    assert sidecar.authorizer.needs_http(decision)
