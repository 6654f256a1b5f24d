"""Which filter chain a transparent Envoy selects for a connection's original destination."""

import re
from typing import Any

import pytest

from node.api.envoy.outbound import PASSTHROUGH, REJECTED, outbound_listener
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import ClusterIpRoute, MeshService, TransparentConfig
from tests.support.envoy.xds import make_snapshot

OWN, DISPUTED, BARE = "192.0.2.1", "192.0.2.2", "192.0.2.3"
DB = MeshService("db", "240.0.0.9", manual_addresses=(OWN,), ambiguous_addresses=(DISPUTED,))


def chain_for(
    address: str, *services: MeshService, mesh_only: bool, port: int = 80, ports: dict[int, str] | None = None
) -> dict[str, Any]:
    """Evaluate the listener's matcher as Envoy does."""
    config = TransparentConfig(15001, mesh_destinations_only=mesh_only, services=services)
    chains = {"db.virtual": {"name": "db", "filters": ["to db"]}}
    chains["db.virtual/cluster-ip=192.0.2.3:80"] = {"name": "db", "filters": ["to its pods"]}
    snapshot = make_snapshot(upstreams=(SidecarUpstream("db.virtual", "db", "", 0, ports=ports or {}),))
    listener = outbound_listener(snapshot, config, chains, report=False)
    result = {"matcher": listener["filter_chain_matcher"]}
    while matcher := result.get("matcher"):
        if tree := matcher.get("matcher_tree"):
            inputs = {"DestinationIPInput": address, "DestinationPortInput": str(port)}
            found = tree["exact_match_map"]["map"].get(inputs[tree["input"]["name"]])
        else:
            (item,) = matcher["matcher_list"]["matchers"]
            regex = item["predicate"]["single_predicate"]["value_match"]["safe_regex"]["regex"]
            found = re.fullmatch(regex, address) and item["on_match"]
        result = found or matcher["on_no_match"]
    (chain,) = (
        item for item in listener["filter_chains"] if item["name"] == result["action"]["typed_config"]["value"]
    )
    return dict(chain)


@pytest.mark.parametrize("services", [(), (DB,)])
def test_a_bare_address_is_passed_through_unless_only_mesh_destinations_are_allowed(
    services: tuple[MeshService, ...],
) -> None:
    assert chain_for(BARE, *services, mesh_only=True) == {"name": REJECTED, "filters": []}
    (proxy,) = chain_for(BARE, *services, mesh_only=False)["filters"]
    assert proxy["typed_config"]["cluster"] == PASSTHROUGH


@pytest.mark.parametrize("mesh_only", [False, True])
def test_a_tagged_virtual_address_leads_to_its_service_unless_it_is_disputed(mesh_only: bool) -> None:
    assert chain_for(OWN, DB, mesh_only=mesh_only)["filters"] == ["to db"]
    assert chain_for(DISPUTED, DB, mesh_only=mesh_only) == {"name": REJECTED, "filters": []}


def test_a_cluster_ip_leads_only_to_the_upstream_of_its_route() -> None:
    routes = ClusterIpRoute("prod", BARE, 80), ClusterIpRoute("prod", BARE, 81, "admin")
    service = MeshService("db", "240.0.0.9", routes=routes)
    filters = [chain_for(BARE, service, mesh_only=False, port=port)["filters"] for port in (80, 81)]
    assert filters == [["to its pods"], []]


def test_only_the_numbers_of_a_default_port_lead_to_a_service_with_named_ports() -> None:
    ports = {80: "", 5432: "", 9187: "metrics"}
    filters = {port: chain_for(OWN, DB, mesh_only=False, port=port, ports=ports)["filters"] for port in (*ports, 1)}
    assert filters == {80: ["to db"], 5432: ["to db"], 9187: [], 1: []}
