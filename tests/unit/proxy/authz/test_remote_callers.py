"""Intentions and gateway trust for callers in other clusters."""

import pytest

from proxy.authz import compile_policy
from proxy.authz.gateways import TrustedGateways
from proxy.message.headers import headers_of
from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway
from raftstate.model.rows.intention import ALLOW, DENY, Intention
from raftstate.model.values.identity import Identity


@pytest.mark.parametrize(
    ("for_instance", "for_service", "local", "remote"),
    [(ALLOW, "", True, False), (ALLOW, DENY, True, False), (DENY, ALLOW, False, False), (ALLOW, ALLOW, True, True)],
)
def test_an_instance_intention_restricts_but_never_admits_a_remote_namesake(
    for_instance: str, for_service: str, local: bool, remote: bool
) -> None:
    rows = [Intention("web-1", "api", source_service="web", action=for_instance)]
    rows += [Intention("web", "api", action=for_service)] if for_service else []
    policy = compile_policy(rows, default_allow=False)
    decisions = [policy.decide(Identity.named(name, "web-1"), "api", "").allowed for name in ("web", "web@dc2")]
    assert decisions == [local, remote]


def test_a_peer_cannot_report_a_client_address() -> None:
    trust = CallerTrust((TrustedGateway("edge"),))
    gateways, headers = TrustedGateways(trust), headers_of([(b"x-forwarded-for", b"192.0.2.1")])
    addresses = [gateways.client_address(Identity.named(name), headers) for name in ("edge@dc2", "edge@eu.peer")]
    assert addresses == ["192.0.2.1", ""]
