"""``ingress-gateway`` entries route requests like the equivalent api-gateway and routes."""

from typing import Any

import pytest

from raftstate.entries import BadEntry, check_new_entry
from raftstate.entries.gateway_status import services_behind
from raftstate.entries.ingress import certificate_hosts, listeners_of
from raftstate.entries.ingress_paths import ingress_paths
from raftstate.model.proxy.plan import Plan
from tests.support.gateways.ingress import listener_plan
from tests.support.gateways.route_entries import services

KIND = "ingress-gateway"
ANY = {"Name": "a", "Hosts": ["*"]}


def plan_of(port: int, listener: dict[str, Any], **defaults: str) -> Plan:
    """Return the plan of the gateway's listener; ``defaults``: the protocols of services."""
    entries = {(KIND, "edge"): {"Listeners": [{"Port": port, **listener}]}}
    entries |= {("service-defaults", name): {"Protocol": protocol} for name, protocol in defaults.items()}
    return listener_plan(entries, str(port), defaults)


def led(plan: Plan) -> dict[str, tuple[str, ...]]:
    """Return the hosts of each service."""
    return {route.rules[0].backends[0].service: route.hosts for route in plan.http_routes.values()}


def test_hosts_route_to_their_service_and_default_to_its_name() -> None:
    named = {"Name": "site", "Hosts": ["shop.example", "*.shop.example"], "RequestHeaders": {"Set": {"x-a": "1"}}}
    plan = plan_of(8080, {"Protocol": "http", "Services": [{"Name": "api"}, named]})
    assert led(plan) == {"api": ("api.ingress.*",), "site": ("*.shop.example", "shop.example")}
    assert plan.http_routes["site"].rules[0].backends[0].request_headers.set == {"x-a": "1"}


@pytest.mark.parametrize(("protocol", "exposed"), [("http", "site"), ("HTTP2", "feed"), ("grpc", "users")])
def test_a_wildcard_exposes_only_services_of_the_listeners_protocol(protocol: str, exposed: str) -> None:
    listener = {"Protocol": protocol, "Services": [{"Name": "*"}, {"Name": "api", "Hosts": ["api.example"]}]}
    mesh = {"api": "http", "db": "tcp", "site": "http", "users": "grpc", "feed": "http2"}
    assert led(plan_of(8080, listener, **mesh)) == {exposed: (f"{exposed}.ingress.*",), "api": ("api.example",)}
    entries: dict[tuple[str, str], Any] = {("service-defaults", name): {"Protocol": mesh[name]} for name in mesh}
    entries[KIND, "edge"] = {"Listeners": [{"Port": 8080, **listener}]}
    assert {name for name, _, _ in services_behind("edge", entries, mesh)} == {exposed, "api"}
    assert {way.service for way in ingress_paths(entries, lambda: mesh)} == {exposed, "api"}


def test_a_tcp_listener_routes_to_its_service() -> None:
    plan = plan_of(5432, {"Services": [{"Name": "pg"}]})
    assert (plan.protocol, services(plan, plan.start)) == ("tcp", {"pg": 100.0})


@pytest.mark.parametrize(
    ("entry", "field"),
    [
        ({"TLS": {"SDS": {"ClusterName": "a", "CertResource": "b"}}}, "TLS.SDS"),
        ({"TLS": {"TLSMinVersion": "TLSv1_0"}}, "TLS.TLSMinVersion"),
        ({"Listeners": [{"Port": 1, "TLS": {"CipherSuites": ["x"]}, "Services": [{"Name": "a"}]}]}, "CipherSuites"),
        ({"TLS": {"Enabled": True}, "Listeners": [{"Port": 1, "Protocol": "http", "Services": [ANY]}]}, "Hosts"),
        ({"Listeners": [{"Port": 1, "Services": [{"Name": "a"}, {"Name": "b"}]}]}, "Listeners[0].Services"),
        ({"Listeners": [{"Port": 1, "Services": [{"Name": "a", "Hosts": ["x"]}]}]}, "Hosts"),
        ({"Listeners": [{"Port": 1, "Protocol": "udp", "Services": [{"Name": "a"}]}]}, "Protocol"),
        ({"Listeners": [{"Port": 1, "Protocol": "http"}]}, "Listeners[0].Services"),
    ],
)
def test_unsupported_fields_are_rejected_by_name(entry: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as refused:
        check_new_entry(KIND, "edge", entry)
    assert field in refused.value.field


def test_a_tls_listener_presents_the_gateways_own_certificate() -> None:
    web = {"Port": 8443, "Protocol": "http", "Services": [{"Name": "a", "Hosts": ["Shop.example"]}, {"Name": "b"}]}
    plain = {"Port": 8080, "Protocol": "http", "Services": [{"Name": "a", "Hosts": ["plain.example"]}]}
    older = {"TLSMinVersion": "TLSv1_2", "TLSMaxVersion": "TLSv1_2"}
    one_of_two = {"TLS": older, "Listeners": [{**web, "TLS": {"Enabled": True, "TLSMaxVersion": "TLSv1_3"}}, plain]}
    entry = check_new_entry(KIND, "edge", one_of_two)
    assert certificate_hosts(entry) == ("shop.example",)
    secure, other = listeners_of("edge", entry)["Listeners"]
    assert (secure["TLS"]["MinVersion"], secure["TLS"]["MaxVersion"]) == ("TLSv1_2", "TLSv1_3")
    assert secure["TLS"]["Certificates"] == [{"Kind": KIND, "Name": "edge"}]
    assert "TLS" not in other
    ways = list(ingress_paths({(KIND, "edge"): entry}, list))
    assert {(way.port, way.protocol, way.missing_certificates) for way in ways} == {
        (8443, "https", ()),
        (8080, "http", ()),
    }
    assert certificate_hosts(check_new_entry(KIND, "edge", {"Listeners": [plain]})) is None
    everywhere = check_new_entry(KIND, "edge", {"TLS": {"Enabled": "true"}, "Listeners": [web, plain]})
    assert certificate_hosts(everywhere) == ("plain.example", "shop.example")


def test_fields_without_effect_are_accepted() -> None:
    listener = {"Port": 8080, "Protocol": "HTTP", "Services": [{"Name": "a", "MaxConnections": 0}]}
    check_new_entry(KIND, "edge", {"TLS": {"Enabled": False}, "Defaults": {}, "Listeners": [listener]})
