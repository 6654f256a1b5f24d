"""Responses in which generated sequences have found differences from Consul."""

import asyncio
import json
from functools import partial
from pathlib import Path
from typing import Any

from cli.main import main
from raftstate.entries.lint import ClusterView, warnings_about
from raftstate.model.levels import LEVEL
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE, NewDefault
from raftstate.state import commands as c
from raftstate.state.levels import KEY
from tests.support.api.acl import ask, guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.support.promises import eventually
from tests.unit.node.api.http.acl.support_acl_api import get, put


def instance(node: str, service: str, *statuses: str) -> dict[str, Any]:
    checks = [{"Name": status, "Status": status, "Notes": status.removesuffix("passing")} for status in statuses]
    return {"Node": node, "Address": "127.0.0.9", "Service": {"Service": service, "Tags": [node]}, "Checks": checks}


async def opt_in(node: Node, default: NewDefault) -> None:
    await node.backend.apply(c.KVSet(KEY, b"%d" % LEVEL))
    await put(node, "/v1/config", {"Kind": "mesh", "NewDefaults": {default.name: True}})


async def test_negated_filters_hold_for_any_element_in_a_cluster_that_has_not_recorded_that(tmp_path: Path) -> None:
    meanings = {
        'Checks.Status != "passing"': "mixed",
        'Checks.Status != "critical"': "good mixed",
        '"pass" not in Checks.Status': "mixed",
        'Checks.Status not matches "^p"': "mixed",
        "Checks.Notes is empty": "good mixed",
        'not Checks.Status == "critical"': "bare good",
        'Service.Proxy.Upstreams.DestinationName != "db"': "",
    }
    async with serving(tmp_path) as node:
        for name, *statuses in (("bare",), ("good", "passing"), ("mixed", "passing", "critical")):
            await put(node, "/v1/catalog/register", instance(name, "web", *statuses))
        assert await node.get("/v1/operator/new-defaults?recorded") == []
        for expression, names in meanings.items():
            rows = await node.get("/v1/health/service/web", params={"stale": "", "filter": expression})
            assert " ".join(row["Node"]["Node"] for row in rows) == names, expression


async def test_lists_of_services_omit_hidden_nodes(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for pair in (("vault", "payroll"), ("vault", "web"), ("open", "web")):
            await put(node, "/v1/catalog/register", instance(*pair))
        token = await token_with(
            node.backend, 'service_prefix "" { policy = "read" } node "open" { policy = "read" }'
        )
        for mode in ("", "?stale", "?cached"):
            assert await get(node, "/v1/catalog/services" + mode, token) == {"web": ["open"]}
        assert [row["Name"] for row in await get(node, "/v1/internal/ui/services", token)] == ["web"]


async def test_a_rule_gives_no_access_to_another_spelling(tmp_path: Path) -> None:
    writes = (
        ("/v1/catalog/register", {"Node": "N2", "Address": "127.0.0.8"}),
        ("/v1/session/create", {"Node": "N2", "Checks": []}),
        ("/v1/config", {"Kind": "service-defaults", "Name": "DB"}),
        ("/v1/config", {"Kind": "service-defaults", "Name": "WEB"}),
        ("/v1/catalog/deregister", {"Node": "N2", "CheckID": "up"}),
        ("/v1/txn", [{"Node": {"Verb": "delete", "Node": {"Node": "N2"}}}]),
    )
    rules = "".join(
        f'{name} {{ policy = "write" }} ' for name in ('node "N2"', 'session "N2"', 'service "DB"', 'service "WEB"')
    )
    async with guarded(tmp_path) as node:
        await opt_in(node, NAMES_IGNORE_CASE)
        await put(node, "/v1/catalog/register", instance("n2", "web"))
        await put(node, "/v1/config", {"Kind": "service-defaults", "Name": "db"})
        one = await token_with(node.backend, rules)
        both = await token_with(node.backend, rules + rules.lower())
        for path, body in writes:
            assert "Permission denied" in (await ask(node, "PUT", path, one, json=body))[1], body
            await put(node, path, body, both)


async def test_ingress_health_selects_like_service_health(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        listener = {"Port": 80, "Services": [{"Name": "shop"}]}
        await put(node, "/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]})
        for status in ("passing", "critical"):
            await put(node, "/v1/catalog/register", instance(status, "edge", status) | {"NodeMeta": {"is": status}})
        for query in ("passing", "node-meta=is:critical", "near=passing", "passing&cached"):
            rows = await get(node, f"/v1/health/ingress/Shop?{query}")
            assert rows == await get(node, f"/v1/health/service/edge?{query}") != []


def test_what_only_consul_rejects_gets_a_warning() -> None:
    view = ClusterView({("service-defaults", "db"): {"Protocol": "tcp"}})
    splitter = {"Splits": [{"Weight": 100}, {"Weight": 0, "ServiceSubset": "v2"}]}
    assert "has no subset 'v2'" in warnings_about(view, {("service-splitter", "db"): splitter})[0]
    gateway = {"Listeners": [{"Port": 80, "Protocol": "http", "Services": [{"Name": "db"}]}]}
    assert "has protocol tcp" in warnings_about(view, {("ingress-gateway", "edge"): gateway})[0]


async def test_a_separately_registered_check_follows_its_service(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"ID": "a", "Name": "web"})
        await node.put("/v1/agent/check/register", {"Name": "up", "ServiceID": "a", "TTL": "1h"})
        await node.put("/v1/agent/service/register", {"ID": "a", "Name": "shop", "Tags": ["v2"]})
        check = (await node.get("/v1/agent/checks"))["up"]
        assert (check["ServiceName"], check["ServiceTags"]) == ("shop", ["v2"])


async def test_apply_replaces_another_spelling_only_with_the_new_default(tmp_path: Path) -> None:
    async def apply(kind: str, name: str, **fields: Any) -> list[str]:
        file = tmp_path / "entry.json"
        file.write_text(json.dumps({"Kind": kind, "Name": name, **fields}))
        assert await asyncio.to_thread(main, ["apply", "-f", str(file), "-http-addr", node.url]) == 0
        return [row["Name"] for row in await node.get(f"/v1/config/{kind}")]

    async with serving(tmp_path) as node:
        await apply("service-resolver", "db")
        assert await apply("service-resolver", "DB") == ["DB", "db"]
        await opt_in(node, NAMES_IGNORE_CASE)
        assert await apply("service-resolver", "DB", ConnectTimeout="1s") == ["DB", "db"]
        await apply("service-defaults", "web")
        assert await apply("service-defaults", "WEB", Protocol="http") == ["WEB"]
        assert await apply("service-router", "web") == ["web"]


async def test_a_gateway_lists_a_service_once_for_each_port(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        listener = {"Name": "web", "Port": 80, "Protocol": "http"}
        await put(node, "/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        await put(node, "/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})
        route = {"Kind": "http-route", "Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "shop"}]}]}
        for name in "ab":
            await put(node, "/v1/config", {**route, "Name": name, "Hostnames": [f"{name}.test"]})
        rows = await get(node, "/v1/catalog/gateway-services/edge")
        assert [row["Hosts"] for row in rows] == [["a.test", "b.test"]]


async def test_an_anonymous_request_learns_that_nodes_hide_its_services(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await put(node, "/v1/acl/policy", {"Name": "names", "Rules": 'service_prefix "" { policy = "read" }'})
        await put(node, "/v1/acl/token/00000000-0000-0000-0000-000000000002", {"Policies": [{"Name": "names"}]})
        async with node.http.get(f"{node.url}/v1/catalog/services") as response:
            assert response.headers.get("X-Lictor-Results-Restricted") == "all"


async def test_the_proxies_of_a_hidden_service_are_an_empty_list(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'node_prefix "" { policy = "read" }')
        for kind in ("connect", "ingress"):
            assert await get(node, f"/v1/health/{kind}/web", token) == []


async def test_a_denial_needs_the_permission_for_each_registered_spelling(tmp_path: Path) -> None:
    exact = "/v1/connect/intentions/exact?source=web&destination=DB"
    row = {"SourceName": "api", "DestinationName": "DB", "Action": "deny"}
    denials = (
        (exact, {"Action": "deny"}),
        (exact, {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/a"}}]}),
        ("/v1/batch", [{"Verb": "set", "Intention": row}]),
        ("/v1/config", {"Kind": "service-intentions", "Name": "DB", "Sources": [{"Name": "*", "Action": "deny"}]}),
    )
    rule = 'service "DB" { policy = "write" intentions = "write" } '
    async with guarded(tmp_path) as node:
        await put(node, "/v1/catalog/register", instance("n2", "db"))
        one = await token_with(node.backend, rule)
        both = await token_with(node.backend, rule + rule.lower())
        await put(node, exact, {"Action": "allow"}, one)
        for path, body in denials:
            assert "Permission denied" in (await ask(node, "PUT", path, one, json=body))[1], body
            await put(node, path, body, both)


async def test_cached_catalog_lists_are_sorted(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for name in "ba":
            await put(node, "/v1/catalog/register", instance(name, "web"))
            for path in ("/v1/catalog/nodes", "/v1/catalog/service/web"):
                await eventually(partial(node.get, f"{path}?cached"), equals=await node.get(path))
