"""Envoy's failover when the path through mesh gateways is down."""

import pytest

from node.api.envoy.mesh_gateways import with_failover, without_repeated_gateways
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.mesh_gateway import GatewayPath


@pytest.mark.parametrize(
    ("down", "unhealthy", "revoked", "expected"),
    [
        ("", "", "", "a"),
        ("a", "", "", "b"),
        ("ab", "", "", "c"),
        ("a", "b", "", "c"),
        ("abc", "", "", "a"),
        ("a", "bc", "", "a"),
        ("a", "c", "b", "a"),
        ("bc", "a", "", "b"),
    ],
)
def test_a_target_is_skipped_only_for_a_usable_one(down: str, unhealthy: str, revoked: str, expected: str) -> None:
    paths = {name: GatewayPath("local", name, problem="down" if name in down else "") for name in "abc"}
    groups = [
        [Endpoint("", "gateway", 1, "api", name, healthy=name not in unhealthy, cluster=name)] for name in "abc"
    ]
    result = without_repeated_gateways(with_failover(groups, paths, lambda item: item.cluster in revoked))
    assert [(item.cluster, item.healthy) for group in result for item in group] == [(expected, True)]
