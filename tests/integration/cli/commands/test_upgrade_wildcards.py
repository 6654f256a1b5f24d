"""``lictor upgrade -dry-run`` names the callers that lose a host under a wildcard."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.wildcard_callers import wildcard_callers
from tests.support.api.fake_agent import agent


@contextmanager
def inventory_of(objects: dict[str, Any]) -> Iterator[Inventory]:
    sidecar = {"ID": "p", "Service": "p", "Proxy": {"DestinationServiceName": "web"}}
    responses = {
        "/v1/agent/self": {"DebugConfig": {}},
        "/v1/catalog/services": {"p": []},
        "/v1/health/service/p": [{"Node": {"Node": "n", "Address": "::1"}, "Service": sidecar}],
        **objects,
    }
    with agent(lambda _, path: (200, json.dumps(responses.get(path.partition("?")[0], [])).encode())) as fake:
        yield Inventory(Api(fake.address))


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
    with inventory_of(objects) as inventory:
        affected = list(wildcard_callers(inventory))
    assert [item.name for item in affected] == ([] if linked == ["admin"] else ["cron", "web"])
    assert all("admin.example.com through sites" in item.change for item in affected)
