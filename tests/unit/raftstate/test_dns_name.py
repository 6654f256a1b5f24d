"""The grammar of the mesh's DNS names."""

import pytest

from raftstate.model.rows.dns_name import DnsName, parse_name, split_domain


def parse(name: str, datacenter: str = "DC1", *, srv: bool = False) -> DnsName | None:
    labels, domain = split_domain(name, ("mesh.example", "consul"))
    return parse_name(labels, datacenter, srv=srv) if domain else None


@pytest.mark.parametrize("lookup", ["service", "connect", "ingress", "virtual", "query", "node"])
@pytest.mark.parametrize(
    ("labels", "cluster"),
    [
        ("", ""),
        (".dc1", ""),
        (".DC1.dc", ""),
        (".default.ns", ""),
        (".default.ns.default.ap.dc1.dc", ""),
        (".dc2.dc", "dc2"),
        (".eu.peer", "peer:eu"),
        (".dc1.peer", "peer:dc1"),
        (".default.ns.default.ap.eu.peer", "peer:eu"),
    ],
)
def test_every_lookup_takes_the_same_labels(lookup: str, labels: str, cluster: str) -> None:
    for domain in ("consul", "Mesh.Example."):
        assert parse(f"API.{lookup}{labels}.{domain}") == DnsName(lookup, "api", cluster=cluster)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("v1.2.api.service.dc2.consul", DnsName("service", "api", "v1.2", "dc2")),
        ("_api._tcp.service.consul", DnsName("service", "api")),
        ("_api._v1.connect.consul", DnsName("connect", "api", "v1")),
        ("_api._udp.service.consul", DnsName("service", "api", "udp", tag_may_be_protocol=True)),
        ("_near.api._tcp.query.consul", DnsName("query", "near.api")),
        ("service.service.consul", DnsName("service", "service")),
        ("api.virtual.eu.consul", DnsName("virtual", "api", cluster="peer:eu")),
        ("api.virtual.node.peer.consul", DnsName("virtual", "api", cluster="peer:node")),
        ("service.consul", None),
        ("api.service.team.ns.consul", None),
        ("api.service.dc1.dc.eu.peer.consul", None),
        ("a b.service.consul", None),
        ("api.service.notconsul", None),
        ("_api._tcp.consul", None),
    ],
)
def test_forms(name: str, expected: DnsName | None) -> None:
    assert parse(name) == expected


def test_srv_names_may_omit_the_lookup_and_a_datacenter_may_have_dots() -> None:
    assert parse("_api._v1.dc2.consul", srv=True) == DnsName("service", "api", "v1", "dc2")
    assert parse("api.service.eu.west.consul", "eu.west") == DnsName("service", "api")
