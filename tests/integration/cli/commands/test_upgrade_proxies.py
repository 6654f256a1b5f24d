"""``lictor upgrade -dry-run`` names the rules that a proxy reads differently after the upgrade."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.upgrade.changes_0_10_proxies import envoy_routes, newly_matching_rules
from cli.commands.upgrade.changes_0_11_proxies import permissions_on_jwt_and_identity
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.wildcard_callers import wildcard_callers
from raftstate.model.proxy.sidecar_facts import SidecarFacts
from tests.support.api.fake_agent import agent

MATCHES: dict[str, Any] = {
    "plain": {"PathPrefix": "/a", "Header": [{"Name": "x-team", "Exact": "blue"}]},
    "host": {"Header": [{"Name": ":authority", "Exact": "admin"}]},
    "escape": {"PathRegex": "/a%20b"},
    "query": {"QueryParam": [{"Name": "q", "Exact": "a%40b"}]},
}


@contextmanager
def inventory_of(objects: dict[str, Any], *, is_envoy: bool) -> Iterator[Inventory]:
    check = {"Node": "n", "CheckID": "c", "Name": "c", "Definition": SidecarFacts(is_envoy).to_definition()}
    sidecar = {"ID": "p", "Service": "p", "Proxy": {"DestinationServiceName": "web"}}
    responses = {
        "/v1/agent/self": {"DebugConfig": {}},
        "/v1/catalog/services": {"p": []},
        "/v1/health/service/p": [{"Node": {"Node": "n", "Address": "::1"}, "Service": sidecar, "Checks": [check]}],
        **objects,
    }
    with agent(lambda _, path: (200, json.dumps(responses.get(path.partition("?")[0], [])).encode())) as fake:
        yield Inventory(Api(fake.address))


@pytest.mark.parametrize("is_envoy", [False, True])
def test_only_the_affected_objects_are_named(is_envoy: bool) -> None:
    objects = {
        "/v1/connect/intentions": [
            {"SourceName": name, "DestinationName": "api", "Permissions": [{"Action": "deny", "HTTP": MATCHES[name]}]}
            for name in ("plain", "host", "escape")
        ],
        "/v1/config/service-router": [
            {"Kind": "service-router", "Name": name, "Routes": [{"Match": {"HTTP": match}}]}
            for name, match in MATCHES.items()
        ],
    }
    with inventory_of(objects, is_envoy=is_envoy) as inventory:
        assert [item.name for item in newly_matching_rules(inventory)] == ["host => api", "escape => api", "host"]
        assert [item.name for item in envoy_routes(inventory)] == ["query"] * is_envoy


@pytest.mark.parametrize("is_envoy", [False, True])
def test_each_permission_on_a_claim_the_caller_or_a_token_is_named(is_envoy: bool) -> None:
    headers = ("x-team", "X_Role", "X-Forwarded-Client-Cert", "Authorization", "Cookie")
    permissions = [{"Action": "deny", "HTTP": {"Header": [{"Name": name, "Present": True}]}} for name in headers]
    provider = {"Kind": "jwt-provider", "Name": "login", "Issuer": "https://login.example"}
    objects = {
        "/v1/connect/intentions": [
            {
                "SourceName": "ops",
                "DestinationName": "api",
                "Action": "allow",
                "JWT": {"Providers": [{"Name": "login"}]},
            },
            *(
                {"SourceName": "web", "DestinationName": name, "Permissions": permissions}
                for name in ("api", "plain")
            ),
        ],
        "/v1/config/jwt-provider": [provider | {"Forwarding": {"ClaimHeaders": [{"Name": "X-Role", "Path": ["a"]}]}}],
    }
    with inventory_of(objects, is_envoy=is_envoy) as inventory:
        named = [(item.name, item.change.partition(":")[0]) for item in permissions_on_jwt_and_identity(inventory)]
    of_api = [("web => api", f"Permissions[{number}]") for number in (1, 2, *[3] * is_envoy)]
    assert named == [*of_api, ("web => plain", "Permissions[2]")]


@pytest.mark.parametrize("linked", [["sites", "admin"], ["sites"], ["*"], ["admin"]])
def test_the_callers_that_lose_a_host_under_a_wildcard_are_named(linked: list[str]) -> None:
    hosts = {"sites": "*.example.com", "admin": "admin.example.com", "elsewhere": "admin.example.org"}
    intentions = [
        ("*", "sites", "allow"),
        ("evil", "sites", "deny"),
        ("ops", "admin", "allow"),
        ("cron", "db", "allow"),
    ]
    objects = {
        "/v1/config/service-defaults": [
            {"Name": name, "Destination": {"Addresses": [host], "Port": 443}} for name, host in hosts.items()
        ],
        "/v1/config/terminating-gateway": [{"Name": "egress", "Services": [{"Name": name} for name in linked]}],
        "/v1/connect/intentions": [
            {"SourceName": source, "DestinationName": destination, "Action": action}
            for source, destination, action in intentions
        ],
    }
    with inventory_of(objects, is_envoy=False) as inventory:
        affected = list(wildcard_callers(inventory))
    assert [item.name for item in affected] == ([] if linked == ["admin"] else ["cron", "web"])
    assert all("admin.example.com through sites" in item.change for item in affected)
