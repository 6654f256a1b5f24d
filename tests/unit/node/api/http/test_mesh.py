"""``/v1/mesh/traffic``, from a sidecar's report to the API client."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from node.backend.interface import Contact, QueryResult
from node.errors import NoLeader
from raftstate.model.proxy.traffic import CallerCounts, ObservedRequest, SidecarTraffic
from raftstate.model.rows.catalog import AWAITED_OUTPUT
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving
from tests.support.api.sidecar_check import SIDECAR, opened
from tests.support.api.sidecar_stream import register
from tests.support.promises import PATIENCE_S, eventually


class WithoutQuorum(SigningBackend):
    """Servers that have no leader once two of them are down: they answer stale reads alone."""

    lost = False

    async def query(self, name: str, params: Mapping[str, Any] | None = None, **how: Any) -> QueryResult:
        if self.lost and how.get("mode") != "stale":
            raise NoLeader("No cluster leader: 2 of 3 servers are down: s1, s2", lost_quorum=True)
        return await super().query(name, params, **how)

    def contact(self) -> Contact:
        return Contact(not self.lost, 0)


async def until_pairs(node: Node, **kwargs: Any) -> Any:
    async with asyncio.timeout(PATIENCE_S):
        index = "0"
        while True:
            async with node.http.get(f"{node.url}/v1/mesh/traffic?index={index}&wait=1s", **kwargs) as answer:
                found, index = await answer.json(), answer.headers["X-Consul-Index"]
            if found["Pairs"]:
                return found


async def say(node: Node, source: str, **kwargs: Any) -> None:
    counts = {"Source": source, "Calls": 3, "LastCall": 2e9}
    body = {"Traffic": {"Since": 1.0, "Callers": [counts], "Mode": "audit"}}
    await node.put(f"/v1/agent/connect/answer/{SIDECAR}", body, **kwargs)


async def test_the_inventory_is_still_available_without_a_quorum(tmp_path: Path) -> None:
    backend = WithoutQuorum(TestCa())
    await backend.use_root()
    async with serving(tmp_path, backend=backend) as node:
        await register(node)
        backend.lost = True
        found = await node.get("/v1/mesh/status")
        assert [one["Cause"] for one in found["Troubles"]] == ["quorum"]
        assert found["Services"] > 0


async def test_status_names_an_agent_that_has_not_reported_since_a_rebuild(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        check = {"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "passing", "Output": AWAITED_OUTPUT}
        await node.put("/v1/catalog/register", {"Node": "db-1", "Address": "10.0.0.7", "Check": check})
        (problem,) = (await node.get("/v1/mesh/status"))["Troubles"]
        assert (problem["Code"], problem["Node"]) == ("agent-awaited", "db-1")
        assert "stay in DNS for 5 min" in problem["Text"]


async def test_sidecar_reports_are_shown(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        stream = await opened(node)
        line = await stream.content.readline()
        assert b'"Watch":{"EveryS":' in line
        await say(node, "web", headers={"X-Lictor-Pid": "7"})
        found = await until_pairs(node)
        (pair,) = found["Pairs"]
        assert (pair["Source"], pair["Destination"], pair["Calls"]) == ("web", "echo-server", 3)
        (sidecar,) = found["Sidecars"]
        assert (sidecar["Instance"], sidecar["Intentions"]) == ("echo-server-1", "audit")
        async with asyncio.timeout(PATIENCE_S):
            while not any(  # noqa: ASYNC110 - it is on its way through the catalog
                check["Output"] == "audit mode: calls that intentions deny are allowed"
                for check in await node.get("/v1/health/state/passing")
            ):
                await asyncio.sleep(0.05)
        stream.close()
        await eventually(lambda: not len(node.agent.streams))


async def test_the_effects_of_a_change_are_filtered_by_read_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        requests = (ObservedRequest("GET", "/a", 2e9), ObservedRequest("GET", "/b", 2e9))
        callers = (
            CallerCounts("web", "http", calls=2, last_call=2e9, requests=requests),
            CallerCounts("cart", calls=1, last_call=2e9),
        )
        node.agent.streams.traffic.ledger.record("api-1", "api", SidecarTraffic(1.0, callers), 0.0)
        operator = await token_with(node.backend, 'operator = "read" service_prefix "" { policy = "read" }')
        reader = await token_with(node.backend, 'service "api" { policy = "read" } service "web" { policy = "read" }')
        await until_pairs(node, headers={"X-Consul-Token": operator})
        _, text, _ = await ask(node, "GET", "/v1/mesh/seen", operator)
        assert {(one["Method"], one["Path"]) for one in json.loads(text)["Pairs"][1]["Requests"]} == {
            ("GET", "/a"),
            ("GET", "/b"),
        }

        async def simulate(token: str, **body: Any) -> Any:
            status, text, _ = await ask(node, "PUT", "/v1/mesh/simulate", token, json=body)
            if status != 200:
                return status, text
            return [(row["Source"], row["Effect"], row["Path"]) for row in json.loads(text)]

        narrow = {"Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/a"}}]}
        rows = [{"SourceName": source, "DestinationName": "api", **narrow} for source in ("web", "cart")]
        assert await simulate(operator, Intentions=rows) == [("cart", "allowed", ""), ("web", "allowed", "/a")]
        assert await simulate(reader, Intentions=rows) == [("web", "allowed", "")], "paths are for operators"
        assert await simulate(operator, Default="allow") == [("cart", "allowed", ""), ("web", "allowed", "")]
        assert await simulate(operator) == []
        inherited = {"Action": "deny", "JWT": {"Providers": [{"Name": "idp"}]}}
        denials = [{"SourceName": "other", "DestinationName": "api", **inherited}]
        assert await simulate(operator, Intentions=denials) == [], "as the API returns it under a top-level JWT"
        for body in (
            {"Default": "maybe"},
            {"Delete": ["7"]},
            {"Intentions": [{"SourceName": "a", "DestinationName": "b"}]},
        ):
            status, _ = await simulate(operator, **body)
            assert status == 400, body


async def test_a_pair_needs_read_permission_on_both_services(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        ledger = node.agent.streams.traffic.ledger
        callers = (CallerCounts("web", calls=1, last_call=2e9), CallerCounts("cart", calls=1, last_call=2e9))
        ledger.record("api-1", "api", SidecarTraffic(1.0, callers), 0.0)
        secret = await token_with(node.backend, 'service "api" { policy = "read" } service "web" { policy = "read" }')
        found = await until_pairs(node, headers={"X-Consul-Token": secret})
        assert [pair["Source"] for pair in found["Pairs"]] == ["web"]
        assert found["Silent"] == []
        status, text, _ = await ask(node, "GET", "/v1/mesh/traffic", "")
        assert (status, '"Pairs":[]' in text) == (200, True)
        await node.put("/v1/agent/service/register", {"Name": "api", "Port": 9}, headers={"X-Consul-Token": ROOT})
        for token, count in ((secret, 1), ("", 0)):
            _, text, _ = await ask(node, "GET", "/v1/mesh/status", token)
            assert json.loads(text)["Services"] == count


async def test_audit_mode_requires_the_intentions_permission(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        entry = {"Kind": "service-defaults", "Name": "web", "meta": {"lictor-intentions": "audit"}}
        writer = await token_with(node.backend, 'service "web" { policy = "write" }')
        status, text, _ = await ask(node, "PUT", "/v1/config", writer, json=entry)
        assert (status, "lacks permission 'intention:write' on \"web\"" in text) == (403, True), text
        status, _, _ = await ask(node, "PUT", "/v1/config", writer, json=entry | {"meta": {"team": "a"}})
        assert status == 200
        both = await token_with(node.backend, 'service "web" { policy = "write" intentions = "write" }')
        status, _, _ = await ask(node, "PUT", "/v1/config", both, json=entry)
        assert status == 200
