"""From a ClusterIP and port to the endpoints that a sidecar may call."""

from ipaddress import ip_address

from node.agent.proxy_config.intended_upstreams import intended_upstreams
from node.agent.proxy_config.on_demand import _on_demand
from node.agent.proxy_config.transparent import _for_proxies
from proxy.config.destinations import Destinations
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.proxy.transparent import ClusterIpRoute, DirectInstance, MeshService, TransparentConfig
from raftstate.model.rows.catalog import ServiceProxy

IP = "10.96.0.9"
ROUTES = ClusterIpRoute("prod", IP, 80, instances=("a", "b")), ClusterIpRoute("prod", IP, 81, "admin", ("a",))
API = MeshService("api", "240.0.0.1", routes=ROUTES)
WEB, ADMIN = f"api.virtual/cluster-ip={IP}:80", f"api.virtual:admin/cluster-ip={IP}:81"


def test_each_port_has_its_own_upstream_which_no_registration_can_take() -> None:
    other = MeshService("other", "240.0.0.2", instances=(DirectInstance("other-1", IP, 80),))
    destinations, packed = Destinations(TransparentConfig(services=(_for_proxies(API), other))), ip_address(IP).packed
    assert destinations.by_endpoint == {(packed, 80): WEB, (packed, 81): ADMIN}
    assert packed not in destinations.by_address


def test_the_upstream_has_only_the_routed_instances_with_their_health() -> None:
    endpoints = tuple(Endpoint("n", "10.0.0.1", 20000, "api", id, healthy=id != "b") for id in "abc")
    upstream = SidecarUpstream(WEB, "api", "", 0, endpoints=endpoints)
    assert _on_demand(upstream, ROUTES[0].instances).endpoints == endpoints[:2]
    assert _on_demand(upstream, ()).endpoints == ()


def test_envoy_gets_the_routes_to_default_ports() -> None:
    names = intended_upstreams(ServiceProxy(destination_service_name="web"), [API], [], default_allow=True)
    assert list(names) == ["api.virtual", WEB]
