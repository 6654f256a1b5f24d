"""``lictor upgrade -dry-run`` names the rules that a proxy reads differently from release 0.10.0 on."""

from __future__ import annotations

import json
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.upgrade.changes_0_10_proxies import envoy_routes, newly_matching_rules
from cli.commands.upgrade.inventory import Inventory
from raftstate.model.proxy.sidecar_facts import SidecarFacts
from tests.support.api.fake_agent import agent

MATCHES: dict[str, Any] = {
    "plain": {"PathPrefix": "/a", "Header": [{"Name": "x-team", "Exact": "blue"}]},
    "host": {"Header": [{"Name": ":authority", "Exact": "admin"}]},
    "escape": {"PathRegex": "/a%20b"},
    "query": {"QueryParam": [{"Name": "q", "Exact": "a%40b"}]},
}


@pytest.mark.parametrize("is_envoy", [False, True])
def test_only_the_affected_objects_are_named(is_envoy: bool) -> None:
    check = {"Node": "n", "CheckID": "c", "Name": "c", "Definition": SidecarFacts(is_envoy).to_definition()}
    sidecar = {"ID": "p", "Service": "p", "Proxy": {"DestinationServiceName": "web"}}
    responses = {
        "/v1/agent/self": {"DebugConfig": {}},
        "/v1/catalog/services": {"p": []},
        "/v1/health/service/p": [{"Node": {"Node": "n", "Address": "::1"}, "Service": sidecar, "Checks": [check]}],
        "/v1/connect/intentions": [
            {"SourceName": name, "DestinationName": "api", "Permissions": [{"Action": "deny", "HTTP": MATCHES[name]}]}
            for name in ("plain", "host", "escape")
        ],
        "/v1/config/service-router": [
            {"Kind": "service-router", "Name": name, "Routes": [{"Match": {"HTTP": match}}]}
            for name, match in MATCHES.items()
        ],
    }
    with agent(lambda _, path: (200, json.dumps(responses.get(path.partition("?")[0], [])).encode())) as fake:
        inventory = Inventory(Api(fake.address))
        assert [item.name for item in newly_matching_rules(inventory)] == ["host => api", "escape => api", "host"]
        assert [item.name for item in envoy_routes(inventory)] == ["query"] * is_envoy
