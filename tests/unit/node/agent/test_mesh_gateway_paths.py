"""Which mesh gateway mode applies to an upstream, and which gateways it uses."""

from __future__ import annotations

from itertools import combinations
from typing import Any

import pytest

from node.agent.mesh_gateway_paths import callers_mode, gateway_path
from raftstate.model.mesh_gateway import GatewayCluster, MeshGateway, RegisteredModes

PRECEDENCE = ("upstream", "override", "proxy", "upstream defaults", "service defaults", "proxy defaults")


def mode_with(modes: dict[str, str]) -> str:
    def block(name: str) -> dict[str, Any]:
        return {"MeshGateway": {"Mode": modes.get(name, "")}}

    overrides = [{"Name": "other", "MeshGateway": {"Mode": "none"}}, {"Name": "api", **block("override")}]
    defaults = block("service defaults") | {
        "UpstreamConfig": {"Defaults": block("upstream defaults"), "Overrides": overrides}
    }
    registered = RegisteredModes(modes.get("proxy", ""), {"label": modes.get("upstream", "")})
    return callers_mode(registered, "label", "api", "", defaults, block("proxy defaults"))


def test_the_most_specific_setting_wins() -> None:
    assert mode_with({}) == ""
    for higher, lower in combinations(PRECEDENCE, 2):
        assert mode_with({higher: "remote", lower: "local"}) == "remote", (higher, lower)


def gateway(name: str, *, healthy: bool = True) -> MeshGateway:
    return MeshGateway("n", "mesh-gateway", name, (f"{name}.lan", 1), (f"{name}.wan", 1), healthy)


NEAR, FAR, DOWN = gateway("near"), gateway("far"), gateway("down", healthy=False)


@pytest.mark.parametrize(
    ("mode", "cluster", "remote", "hosts"),
    [
        ("", GatewayCluster("dc2", "x"), (FAR,), None),
        ("", GatewayCluster("peer:eu", "x"), (), None),
        ("", GatewayCluster("peer:eu", "x"), (FAR, DOWN), ["far.wan"]),
        ("none", GatewayCluster("peer:eu", "x"), (FAR,), None),
        ("remote", GatewayCluster("dc2", "x"), (DOWN,), ["down.wan"]),
        ("remote", GatewayCluster("dc2", "x"), (), []),
        ("local", GatewayCluster("dc2", "x"), (FAR,), ["near.lan"]),
        ("remote", GatewayCluster("dc2", "x", dialable=False), (FAR,), ["near.lan"]),
    ],
)
def test_the_gateways_that_a_sidecar_dials(
    mode: str, cluster: GatewayCluster, remote: tuple[MeshGateway, ...], hosts: list[str] | None
) -> None:
    path = gateway_path(mode, cluster, (NEAR, DOWN), remote)
    assert (None if path is None else [host for host, _ in path.addresses]) == hosts
