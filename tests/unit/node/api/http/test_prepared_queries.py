"""Consul-compatible ``/v1/query`` endpoints, and the results of executing a query."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.unit.node.api.http.acl.support_acl_api import get, put


async def register(node: Node, host: str, service: dict[str, Any], status: str = "passing", **fields: Any) -> None:
    check = {"CheckID": f"{host}-c", "Name": "c", "Status": status, "ServiceID": service.get("ID", "web")}
    body = {"Node": host, "Address": fields.pop("Address", "10.0.0.9"), "Service": {"Service": "web"} | service}
    await put(node, "/v1/catalog/register", body | {"Check": check} | fields)


async def create(node: Node, body: dict[str, Any], token: str = ROOT) -> str:
    status, text, _ = await ask(node, "POST", "/v1/query", token, json=body)
    assert status == 200, text
    return str(json.loads(text)["ID"])


async def found(node: Node, name: str, query: str = "", token: str = ROOT) -> list[str]:
    rows = (await get(node, f"/v1/query/{name}/execute{query}", token))["Nodes"]
    return [row["Node"]["Node"] for row in rows]


async def test_queries_are_created_read_updated_and_deleted(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        # As Go's client sends it: all fields, empty ones too.
        failover = {"NearestN": 0, "Datacenters": None, "Targets": None}
        service = {"Service": "web", "Near": "", "Failover": failover, "IgnoreCheckIDs": None, "OnlyPassing": True,
                   "Tags": None, "NodeMeta": None, "ServiceMeta": None, "Connect": False}  # fmt: skip
        body = {"ID": "", "Name": "my.query", "Session": "", "Token": "", "Service": service, "DNS": {"TTL": "10s"},
                "Template": {"Type": "", "Regexp": ""}}  # fmt: skip
        id = await create(node, body)
        (row,) = await get(node, f"/v1/query/{id}")
        assert (row["ID"], row["Name"], row["DNS"], row["Service"]["OnlyPassing"]) == (
            id,
            "my.query",
            {"TTL": "10s"},
            True,
        )
        assert await get(node, "/v1/query") == [row]
        assert (await ask(node, "PUT", f"/v1/query/{id}", json=row | {"Name": "other"}))[:2] == (200, "")
        explained = await get(node, "/v1/query/other/explain")
        assert explained["Query"]["ID"] == id
        assert (explained["KnownLeader"], explained["ConsistencyLevel"]) == (True, "leader")
        executed = await get(node, "/v1/query/other/execute?stale")
        assert (executed["ConsistencyLevel"], executed["ResultsFilteredByACLs"]) == ("stale", False)
        assert (await ask(node, "GET", "/v1/query/my.query/execute"))[:2] == (404, "Query not found")
        assert (await ask(node, "DELETE", f"/v1/query/{id}"))[:2] == (200, "")
        assert (await ask(node, "GET", f"/v1/query/{id}"))[0] == 404
        assert (await ask(node, "DELETE", f"/v1/query/{id}"))[0] == 500


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ({"Name": "q"}, "Must provide a Service name"),
        ({"Service": {"Service": "web"}}, "Must be bound to a session"),
        ({"Name": "q", "Service": {"Service": "web", "Failover": {"NearestN": -1}}}, "Bad NearestN"),
        (
            {"Name": "q", "Service": {"Service": "web", "Failover": {"Targets": [{"Peer": "p", "Datacenter": "a"}]}}},
            "not both",
        ),
        (
            {
                "Name": "q",
                "Service": {"Service": "web", "Failover": {"NearestN": 1, "Targets": [{"Datacenter": "a"}]}},
            },
            "Targets cannot be populated",
        ),
        ({"Name": "q", "Service": {"Service": "web", "Failover": {"Targets": [{}]}}}, "needs a Datacenter or a Peer"),
        ({"Name": "q", "Service": {"Service": "web", "Failover": {"Datacenter": "a"}}}, "list it in Datacenters"),
        ({"Name": "q", "Service": {"Service": "web", "Peer": "p"}}, "Peer"),
        ({"Name": "q", "Service": {"Service": "web", "Tag": "v1"}}, "Tag"),
        ({"Name": "q", "Service": {"Service": "web"}, "DNS": {"TTL": "soon"}}, "Bad DNS TTL 'soon'"),
        ({"Name": "q", "Service": {"Service": "web"}, "DNS": {"TTL": "-1s"}}, "Bad DNS TTL '-1s'"),
        ({"Name": "q", "Service": {"Service": "${a}"}, "Template": {"Type": "name_prefix_match"}}, "Bad format"),
        ({"Name": "q", "Service": {"Service": "web"}, "Token": "t"}, "ACL support disabled"),
        ({"ID": "q", "Service": {"Service": "web"}}, "ID must be empty"),
    ],
)
async def test_unsupported_query_settings_are_rejected(tmp_path: Path, body: dict[str, Any], told: str) -> None:
    async with serving(tmp_path) as node:
        status, text, _ = await ask(node, "POST", "/v1/query", json=body)
        assert status == 400, text
        assert told in text


async def test_a_query_finds_healthy_instances_with_its_tags_and_metadata(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node, "a", {"Tags": ["V1", "new"], "Meta": {"m": "1"}}, NodeMeta={"zone": "z1"})
        await register(node, "b", {"Tags": ["v1"]}, "warning", NodeMeta={"zone": "z2"})
        await register(node, "c", {"Tags": ["v2"]}, "critical")
        wanted: dict[str, tuple[dict[str, Any], set[str]]] = {
            "all": ({}, {"a", "b"}),
            "passing": ({"OnlyPassing": True}, {"a"}),
            "ignoring": ({"IgnoreCheckIDs": ["c-c", "b-c"], "OnlyPassing": True}, {"a", "b", "c"}),
            "tagged": ({"Tags": ["v1", "!NEW"]}, {"b"}),
            "node-meta": ({"NodeMeta": {"zone": "z2"}}, {"b"}),
            "service-meta": ({"ServiceMeta": {"m": "1"}}, {"a"}),
            "mesh": ({"Connect": True}, set()),
        }
        for name, (fields, expected) in wanted.items():
            await create(node, {"Name": name, "Service": {"Service": "web"} | fields})
            assert set(await found(node, name)) == expected, name
        assert len(await found(node, "ignoring", "?limit=2")) == 2
        assert await found(node, "all", "?connect=true") == []
        for near in ("a", "b"):
            assert (await found(node, "ignoring", f"?near={near}"))[0] == near
        await create(node, {"Name": "near", "Service": {"Service": "web", "Near": "b"}})
        assert await found(node, "near") == ["b", "a"]
        await create(node, {"Name": "ip", "Service": {"Service": "web", "Near": "_ip"}})
        await register(node, "b", {"Tags": ["v1"]}, Address="127.0.0.1")
        assert await found(node, "ip") == ["b", "a"]


async def test_a_template_matches_all_names_with_its_prefix(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node, "a", {"Tags": ["blue"]})
        template = {"Type": "name_prefix_match", "Regexp": "^find-(.*)-([^-]+)$"}
        service = {"Service": "${match(1)}", "Tags": ["${match(2)}"]}
        id = await create(node, {"Name": "find-", "Template": template, "Service": service})
        assert await found(node, "find-web-blue") == ["a"]
        assert await found(node, "find-web-green") == []
        shown = (await get(node, "/v1/query/find-web-blue/explain"))["Query"]
        assert (shown["Service"]["Service"], shown["Service"]["Tags"]) == ("web", ["blue"])
        status, text, _ = await ask(node, "GET", f"/v1/query/{id}/execute")
        assert (status, "only be resolved up by name" in text) == (500, True)


async def test_a_denial_shows_the_name_in_the_request_but_no_stored_one(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'query "mine" { policy = "write" }')
        body = {"Name": "backend", "Service": {"Service": "api"}}
        id = await create(node, body | {"Name": "hidden"})
        for method, path, name, shown in (
            ("POST", "/v1/query", "backend", "backend"),
            ("PUT", f"/v1/query/{id}", "backend", "backend"),
            ("PUT", f"/v1/query/{id}", "mine", id),
            ("DELETE", f"/v1/query/{id}", "mine", id),
        ):
            status, text, _ = await ask(node, method, path, token, json=body | {"Name": name})
            assert (status, text.rpartition(" on ")[2]) == (403, f'"{shown}"')


async def test_names_are_protected_by_acls_and_a_query_may_have_its_own_token(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await register(node, "a", {})
        may_write = await token_with(node.backend, 'query_prefix "web" { policy = "write" }')
        rules = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
        may_read = await token_with(node.backend, rules)
        body = {"Name": "web", "Service": {"Service": "web"}}
        for other in ({"Name": "db"}, {"Name": "db", "Token": may_read}):
            assert (await ask(node, "POST", "/v1/query", may_write, json=body | other))[0] == 403
        id = await create(node, body, may_write)
        assert await found(node, "web", token=may_write) == [], "it may not read the service"
        assert await found(node, "web", token=may_read) == ["a"]
        own = body | {"Token": may_read}
        assert (await ask(node, "PUT", f"/v1/query/{id}", may_write, json=own))[:2] == (200, "")
        assert await found(node, "web", token=may_write) == ["a"], "the query's own token counts"
        assert await found(node, "web", token="anonymous") == ["a"]
        assert [row["Token"] for row in await get(node, "/v1/query", may_write)] == ["<hidden>"]
        assert [row["Token"] for row in await get(node, "/v1/query")] == [may_read]
        assert await get(node, "/v1/query", may_read) == []
        for path in (f"/v1/query/{id}", "/v1/query/web/explain"):
            assert (await ask(node, "GET", path, may_read))[0] == 403
        assert (await ask(node, "DELETE", f"/v1/query/{id}", may_read))[0] == 403
        redacted = body | {"Token": "<hidden>"}
        assert "redacted token" in (await ask(node, "PUT", f"/v1/query/{id}", may_write, json=redacted))[1]
