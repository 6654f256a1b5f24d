"""The paths by which ingress clients reach services."""

from typing import Any

from raftstate.entries.ingress_paths import ingress_paths
from tests.support.state.large_entries import gateway, hosts, route, rules

SITE = {"Kind": "inline-certificate", "Name": "site"}
GATEWAY = {
    "Listeners": [
        {"Name": "web", "Port": 443, "Hostname": "*.example", "TLS": {"Certificates": [SITE]}},
        {"Name": "db", "Port": 5432, "Protocol": "tcp"},
    ]
}
ROUTE: dict[str, Any] = {
    "Parents": [{"Name": "edge"}],
    "Hostnames": ["shop.example", "shop.other"],
    "Rules": [
        {
            "Matches": [{"Path": {"Match": "prefix", "Value": "/api"}, "Method": "post"}],
            "Services": [{"Name": "api"}],
        },
        {"Services": [{"Name": "shop", "Weight": 1}, {"Name": "canary", "Weight": 0}]},
        {"Filters": {"RequestRedirect": {"Scheme": "https"}}},
    ],
}


def test_each_listener_route_and_match_is_an_ingress_path() -> None:
    entries = {
        ("api-gateway", "edge"): GATEWAY,
        ("http-route", "shop"): ROUTE,
        ("http-route", "elsewhere"): {**ROUTE, "Parents": [{"Name": "other"}]},
        ("tcp-route", "pg"): {"Parents": [{"Name": "edge", "SectionName": "db"}], "Services": [{"Name": "pg"}]},
        ("ingress-gateway", "old"): {
            "Listeners": [{"Port": 8080, "Protocol": "http", "Services": [{"Name": "shop", "Hosts": ["a.b"]}]}]
        },
    }
    found = [
        (
            one.gateway,
            one.listener,
            one.port,
            one.protocol,
            one.host,
            one.path,
            one.conditions,
            one.route,
            one.service,
        )
        for one in ingress_paths(entries, list)
    ]
    assert found == [
        ("edge", "web", 443, "https", "shop.example", "/api*", "POST", "http-route shop", "api"),
        ("edge", "web", 443, "https", "shop.example", "/*", "", "http-route shop", "shop"),
        ("edge", "db", 5432, "tcp", "", "", "", "tcp-route pg", "pg"),
        ("old", "8080", 8080, "http", "a.b", "/*", "", "ingress-gateway old", "shop"),
    ]
    assert next(one.missing_certificates for one in ingress_paths(entries, list)) == ("inline-certificate site",)
    with_certificate = {**entries, ("inline-certificate", "site"): {}}
    assert not any(one.missing_certificates for one in ingress_paths(with_certificate, list))


def test_the_first_host_represents_the_rest_when_there_are_too_many_combinations() -> None:
    def listed(host_count: int) -> list[tuple[str, str]]:
        large = route(Hostnames=hosts(host_count), Rules=rules(100))
        entries = {("api-gateway", "edge"): gateway(), ("http-route", "web"): large}
        return [(way.host, way.conditions) for way in ingress_paths(entries, list)]

    assert len(listed(10)) == 1000
    assert listed(300) == [("shop0.example", "also for 299 more hosts")] * 100
