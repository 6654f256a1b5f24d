"""The external service configuration that gateways and callers receive."""

from node.agent.proxy_config.envoy_limits import without_gateways
from node.agent.proxy_config.terminating_gateway import service_of
from node.backend.selection.listed_instances import _instances
from node.backend.selection.proxy_settings import endpoints_of
from node.backend.state_reads.live_views import View
from raftstate.model.proxy.external import ExternalEndpoint, ExternalTls, GatewayLink
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.catalog import InstanceHealth, Node, ServiceInstance


def test_callers_choose_among_a_destinations_hosts_if_they_originate_tls() -> None:
    def made(port: int, *addresses: str, protocol: str = "tcp", sni: str = "") -> tuple[bool, ExternalTls | None]:
        entry = {"Protocol": protocol, "Destination": {"Addresses": list(addresses), "Port": port}}
        found = service_of(GatewayLink("sites", sni=sni), (), entry, (), None)
        assert found.endpoints == tuple(ExternalEndpoint(address, port) for address in addresses)
        return found.by_name, found.tls

    assert (
        made(443, "a.example", "b.example") == made(443, "*.example") == made(443, "a.b", "10.0.0.1") == (True, None)
    )
    assert made(443, "a.example") == made(443, "10.0.0.1", "10.0.0.2") == (False, None)
    assert made(443, "a.example", "b.example", protocol="http") == (False, ExternalTls())
    assert made(5432, "a.example", "b.example", sni="db") == (False, ExternalTls(sni="db"))


def test_a_filter_selects_no_terminating_gateway() -> None:
    gateway = ServiceInstance(node="n", id="egress-1", service="egress", port=8443, meta={"version": "v1"})
    view = View("health.connect", {"service": "db"})
    view.rows = {"egress-1": InstanceHealth(Node("n", "127.0.0.1"), gateway, ())}
    (found,) = _instances(view, Target("db", "db"))
    assert found.endpoint.gateway == "egress"
    subset = Target("v1.db", "db", filter="Service.Meta.version == v1")
    assert _instances(view, subset) == []
    assert endpoints_of(view.typed(InstanceHealth), subset) == ()  # for `lictor why`


def test_a_sidecar_without_gateway_support_gets_an_error_instead_of_a_route() -> None:
    inside = Endpoint("node", "127.0.0.1", 21000, "db", "db-1")
    outside = Endpoint("node", "127.0.0.1", 21001, "db", "egress-1", gateway="egress")
    upstream = SidecarUpstream("db", "db", "127.0.0.1", 5432, endpoints=(inside,))
    assert without_gateways(upstream) is upstream
    for found in (
        without_gateways(SidecarUpstream("db", "db", "127.0.0.1", 5432, endpoints=(outside,))),
        without_gateways(SidecarUpstream("db", "db", "127.0.0.1", 5432, targets={"db": (outside,)})),
    ):
        assert (found.endpoints, found.targets) == ((), {})
        assert "terminating gateway egress; replace Envoy" in found.error


def test_a_gateway_calls_another_spelling_only_if_the_linked_one_has_no_instance() -> None:
    def called(**ports: int) -> list[int]:
        rows = (ServiceInstance("n", name, name, port=port) for name, port in ports.items())
        instances = tuple(InstanceHealth(Node("n", "127.0.0.1"), row, ()) for row in rows)
        return [item.port for item in service_of(GatewayLink("db"), instances, None, (), None).endpoints]

    assert called(db=1, DB=2) == [1]
    assert called(DB=2) == [2]
