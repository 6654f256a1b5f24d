"""Which mesh gateway mode applies to an upstream, and which gateways it uses."""

from itertools import combinations
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent.proxy_config.mesh_gateway_paths import GatewayPaths, callers_mode, gateway_path
from node.backend.state_reads.live_views import View, ViewEvent
from raftstate.model.rows.mesh_gateway import GatewayCluster, MeshGateway, RegisteredModes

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


@pytest.mark.parametrize(
    ("mode", "local", "remote", "problem"),
    [
        ("local", (NEAR, DOWN), (FAR, DOWN), ""),
        ("remote", (DOWN,), (FAR,), ""),
        ("local", (NEAR,), None, ""),
        ("local", (DOWN,), (FAR,), "this cluster has no healthy mesh gateway"),
        ("local", (NEAR,), (), "datacenter dc2 has no healthy mesh gateway"),
        ("remote", (NEAR,), (DOWN,), "datacenter dc2 has no healthy mesh gateway"),
    ],
)
def test_a_path_needs_a_healthy_gateway_at_each_hop(
    mode: str, local: tuple[MeshGateway, ...], remote: tuple[MeshGateway, ...] | None, problem: str
) -> None:
    path = gateway_path(mode, GatewayCluster("dc2", "x"), local, remote)
    assert path is not None
    assert path.problem == problem


def test_a_peer_is_not_dialed_directly_before_its_gateways_are_known() -> None:
    views = {name: View(name, {}) for name in ("mesh_gateway.clusters", "mesh_gateway.list", "peer:eu")}
    view_set: Any = SimpleNamespace(acquire=lambda query, params, cluster: views[cluster or query])
    views["mesh_gateway.clusters"].apply(ViewEvent(1, True, {"peer:eu": GatewayCluster("peer:eu", "x")}))
    views["mesh_gateway.list"].apply(ViewEvent(1, True, {}))

    def is_direct() -> bool:
        return GatewayPaths(view_set).update([("api", "peer:eu")], "", allow_unknown=False) == {}

    views["peer:eu"].fail("no such peer", keep_rows=False)
    assert not is_direct()
    revision = views["peer:eu"].unchanged_check()
    views["peer:eu"].apply(ViewEvent(1, True, {}))
    assert (is_direct(), revision()) == (True, False), "it has no gateways"
    views["peer:eu"].fail("the link is down")
    assert is_direct()
