"""Requests from Terraform's Consul provider: each resource is created, updated, deleted and read back as written, so
that the next plan is empty. The provider sends ``Content-Type`` twice with every write.
"""

import json
from pathlib import Path
from typing import Any

import pytest
from multidict import CIMultiDict

from tests.support.api.acl import ROOT, guarded
from tests.support.api.http_api import Node

HEADERS = CIMultiDict([("X-Consul-Token", ROOT), *[("Content-Type", "application/json")] * 2])
INDEXES = {"CreateIndex": 0, "ModifyIndex": 0}
LIMITS = {"MaxConnections": 9, "MaxPendingRequests": 8, "MaxConcurrentRequests": 7}
PASSIVE = {"MaxFailures": 8, "EnforcingConsecutive5xx": 10, "MaxEjectionPercent": 10}
ENTRIES: dict[str, dict[str, Any]] = {
    "service-defaults": {
        "Protocol": "http",
        "TransparentProxy": {},
        "MeshGateway": {"Mode": "local"},
        "Expose": {
            "Paths": [
                {"ListenerPort": 20, "Path": "/a", "LocalPathPort": 10, "Protocol": "http", "ParsedFromCheck": False}
            ]
        },
        "UpstreamConfig": {
            "Overrides": [
                {"Name": "db", "Protocol": "tcp", "Limits": LIMITS, "PassiveHealthCheck": PASSIVE, "MeshGateway": {}}
            ]
        },
        "BalanceInboundConnections": "exact_balance",
        "Destination": {"Addresses": ["api.example.com"], "Port": 443},
    },
    "service-resolver": {
        "ConnectTimeout": "10s",
        "DefaultSubset": "v1",
        "Subsets": {"v1": {"Filter": "Service.Meta.version == v1", "OnlyPassing": True}},
        "Failover": {"*": {"Service": "web"}},
        "LoadBalancer": {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 3, "MaximumRingSize": 10}},
    },
    "service-splitter": {
        "Splits": [
            {"Weight": 90, "Service": "api", "ServiceSubset": "v1", "RequestHeaders": {"Set": {"x-version": "1"}}},
            {"Weight": 10, "Service": "other"},
        ]
    },
    "service-router": {
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/admin", "Header": [{"Name": "x-debug", "Exact": "1"}]}},
                "Destination": {"Service": "admin", "RequestTimeout": "10s", "NumRetries": 5, "RetryOn": ["reset"]},
            }
        ]
    },
    "service-intentions": {
        "Sources": [
            {"Name": "web", "Action": "allow", "Precedence": 9, "Type": "consul"},
            {
                "Name": "cron",
                "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/v1", "Methods": ["GET"]}}],
                "Precedence": 9,
                "Type": "consul",
            },
        ]
    },
    "terminating-gateway": {
        "Services": [{"Name": "db", "CAFile": "/ca.pem", "SNI": "db.example", "DisableAutoHostRewrite": True}]
    },
}


async def send(node: Node, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    data = None if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    async with node.http.request(method, node.url + path, data=data, headers=HEADERS) as answer:
        text = await answer.text()
        assert answer.status == status, (method, path, text)
        return json.loads(text) if answer.content_type == "application/json" else text


def lacking(shown: Any, sent: Any, at: str = "") -> list[str]:
    """Return where an answer does not have what was sent. Go's clients write their zero values, or leave them out."""
    if isinstance(sent, dict) and isinstance(shown, dict):
        return [one for key, value in sent.items() for one in lacking(shown.get(key), value, f"{at}.{key}")]
    if isinstance(sent, list) and isinstance(shown, list) and len(sent) == len(shown):
        return [one for n, value in enumerate(sent) for one in lacking(shown[n], value, f"{at}[{n}]")]
    return [] if shown == sent or not (shown or sent) else [f"{at}: {shown!r}, not {sent!r}"]


async def test_config_entries_round_trip(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        everyone = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
        await send(node, "PUT", "/v1/config?dc=dc1", everyone | INDEXES)
        for kind, fields in ENTRIES.items():
            for meta in ({"team": "a"}, {"team": "b"}):
                sent = {"Kind": kind, "Name": "api", **fields, "Meta": meta}
                assert await send(node, "PUT", "/v1/config?dc=dc1", sent | INDEXES) is True
                assert lacking(await send(node, "GET", f"/v1/config/{kind}/api?dc=dc1"), sent) == []
        for kind in reversed(ENTRIES):
            await send(node, "DELETE", f"/v1/config/{kind}/api?dc=dc1")
            await send(node, "GET", f"/v1/config/{kind}/api?dc=dc1", status=404)


RULES = 'service_prefix "" { policy = "read" }'
QUERY = {"Name": "q", "Service": {"Service": "db", "OnlyPassing": True, "Near": "_agent"}, "DNS": {"TTL": "1m"}}
CREATED: dict[str, tuple[str, str, str, dict[str, Any], str]] = {
    "intention": (
        "POST", "/v1/connect/intentions", "/v1/connect/intentions/{}",
        {"SourceName": "web", "DestinationName": "db", "SourceType": "consul", "Action": "allow"}, "Description",
    ),
    "policy": ("PUT", "/v1/acl/policy", "/v1/acl/policy/{}", {"Name": "p", "Rules": RULES}, "Description"),
    "role": (
        "PUT", "/v1/acl/role", "/v1/acl/role/{}",
        {"Name": "r", "ServiceIdentities": [{"ServiceName": "api", "Datacenters": None}]}, "Description",
    ),
    "token": ("PUT", "/v1/acl/token", "/v1/acl/token/{}", {"Local": True, "Policies": []}, "Description"),
    "query": ("POST", "/v1/query", "/v1/query/{}", QUERY, "Name"),
}  # fmt: skip


@pytest.mark.parametrize("resource", CREATED)
async def test_resources_with_ids_are_created_updated_and_deleted(tmp_path: Path, resource: str) -> None:
    method, made_at, found_at, sent, changed = CREATED[resource]
    async with guarded(tmp_path) as node:
        made = await send(node, method, made_at, sent)
        path = found_at.format(made.get("AccessorID") or made["ID"])
        for value in (sent.get(changed, ""), "other"):
            await send(node, "PUT", path, made | sent | {changed: value})
            shown = await send(node, "GET", path)
            assert lacking(shown[0] if isinstance(shown, list) else shown, sent | {changed: value}) == []
        await send(node, "DELETE", path)


async def test_keys_nodes_and_services_are_written(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await send(node, "PUT", "/v1/kv/app/launch?flags=0", b"v1")
        assert (await send(node, "GET", "/v1/kv/app/launch"))[0]["Value"] == "djE="
        check = {"CheckID": "db:ping", "Name": "ping", "Status": "passing", "ServiceID": "db", "Definition": {
            "TCP": "192.0.2.1:5432", "Interval": "5s", "Timeout": "1s", "DeregisterCriticalServiceAfter": "30s",
        }}  # fmt: skip
        service = {"ID": "db", "Service": "db", "Port": 5432, "Tags": ["v1"]}
        ext = {"Node": "ext", "Address": "192.0.2.1", "Datacenter": "dc1"}
        await send(node, "PUT", "/v1/catalog/register?dc=dc1", ext | {"SkipNodeUpdate": False})
        await send(node, "PUT", "/v1/catalog/register", ext | {"Service": service, "Checks": [check]})
        (shown,) = await send(node, "GET", "/v1/health/service/db")
        assert lacking(shown, {"Service": service, "Checks": [check]}) == []
        await send(node, "PUT", "/v1/catalog/deregister", {"Node": "ext", "ServiceID": "db"})
        assert await send(node, "GET", "/v1/health/service/db") == []
