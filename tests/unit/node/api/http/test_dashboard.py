"""The API behind the web UI's gateway pages and labels."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from node.backend.protocol.reports import AgentTraffic, GetTraffic, PairTraffic, RecentBreakdown, Report, SidecarState
from raftstate.model.proxy.breakdown import BY_INSTANCE, BreakdownRow
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import to_msgpack
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import serving

DESTINATION = {"Addresses": ["pay.example"], "Port": 443}
RULE = {
    "Matches": [
        {
            "Method": "GET",
            "Path": {"Match": "prefix", "Value": "/a"},
            "Headers": [{"Name": "x-key", "Match": "exact", "Value": "s3cret"}],
        }
    ],
    "Services": [{"Name": "blue", "Weight": 3}, {"Name": "green", "Weight": 1}],
}
ENTRIES = (
    {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 80}]},
    {"Kind": "http-route", "Name": "shop", "Parents": [{"Name": "edge"}], "Rules": [RULE]},
    {"Kind": "http-route", "Name": "typo", "Parents": [{"Name": "edge", "SectionName": "wbe"}], "Rules": [RULE]},
    {"Kind": "ingress-gateway", "Name": "legacy", "Listeners": [{"Port": 5432, "Services": [{"Name": "pg"}]}]},
    {"Kind": "service-defaults", "Name": "vendor", "Destination": DESTINATION},
    {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "vendor"}]},
)


async def test_a_token_sees_the_gateways_routes_and_services_that_it_may_read(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for entry in ENTRIES:
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200

        async def get(path: str, token: str = ROOT) -> Any:
            status, text, _ = await ask(node, "GET", path, token)
            return json.loads(text) if status == 200 else status

        edge, egress, legacy = await get("/v1/mesh/gateways")
        assert (edge["Health"]["State"], edge["Traffic"]) == ("failing", None)
        (rule,) = edge["Listeners"][0]["Routes"][0]["Rules"]
        assert rule["Matches"] == ["GET /a* [x-key]"]
        assert [(service["Name"], service["Weight"]) for service in rule["Services"]] == [("blue", 75), ("green", 25)]
        assert [route["Name"] for route in edge["UnattachedRoutes"]] == ["typo"]
        assert [service["Name"] for service in egress["ExternalServices"]] == ["vendor"]
        assert [route["Name"] for route in legacy["Listeners"][0]["Routes"]] == ["pg"]
        assert (await get("/v1/internal/ui/service-kinds"))["vendor"] == "external"
        assert await get("/v1/mesh/gateways/nobody") == 404

        narrow = await token_with(node.backend, 'service_prefix "e" { policy = "read" }')
        edge, egress = visible = await get("/v1/mesh/gateways", narrow)
        assert (edge["Health"]["State"], edge["Listeners"][0]["Port"]) == ("unknown", 80)
        assert "access control" in edge["Unverified"]
        assert not [name for name in ("shop", "typo", "blue", "vendor", "legacy") if name in json.dumps(visible)]
        assert set(await get("/v1/internal/ui/service-kinds", narrow)) == {"edge", "egress"}
        assert await get("/v1/mesh/gateways/legacy", narrow) == await get("/v1/mesh/history/blue", narrow) == 403


async def test_figures_name_only_the_services_and_nodes_that_a_token_may_read(tmp_path: Path) -> None:
    rows = tuple(BreakdownRow("api", BY_INSTANCE, f"api on {node}", Outcomes(1)) for node in ("a1", "secret"))
    caller = SidecarState("app", "app", True, breakdowns=(RecentBreakdown("api", 1.0, rows),))
    pairs = tuple(PairTraffic("secret", name, calls_per_s=1.0, latency=(1,)) for name in ("api", "secret"))
    async with guarded(tmp_path) as node:
        report = Report(to_msgpack(AgentTraffic(pairs, (caller,))), "a1")
        held = asyncio.create_task(node.backend.mesh.report(report))
        narrow = await token_with(
            node.backend, 'service_prefix "a" { policy = "read" } node "a1" { policy = "read" }'
        )
        for path in ("/v1/mesh/breakdown/api", "/v1/mesh/traffic"):
            assert (await ask(node, "GET", path, ROOT))[1].count("secret") >= 2
            visible = (await ask(node, "GET", path, narrow))[1]
            assert '"api' in visible
            assert "secret" not in visible
        await held
        assert "Latencies" not in await node.backend.mesh.traffic(GetTraffic()), "0.6.0 agents would not filter them"
        assert "Late" not in await node.backend.mesh.traffic(GetTraffic(by_service=True))
        assert json.loads(visible)["Late"] == []


async def test_a_token_without_nodes_sees_its_service_and_its_audit_mode(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        for name in ("api", "bank"):
            row = {"Node": "far", "Address": "10.0.0.7", "Service": {"Service": name}}
            await ask(node, "PUT", "/v1/catalog/register", ROOT, json=row)
        sidecars = tuple(SidecarState(name, name, True, mode="audit") for name in ("api", "bank"))
        report = Report(to_msgpack(AgentTraffic(sidecars=sidecars)), "n1")
        held = asyncio.ensure_future(node.backend.mesh.report(report))
        await asyncio.sleep(0)
        token = await token_with(node.backend, 'service "api" { policy = "read" }')
        traffic = json.loads((await ask(node, "GET", "/v1/mesh/traffic", token))[1])
        assert (traffic["AuditedServices"], traffic["Sidecars"]) == (["api"], [])
        assert json.loads((await ask(node, "GET", "/v1/internal/ui/service-kinds", token))[1]) == {"api": ""}
        held.cancel()


async def test_the_forecast_of_a_deletion_does_not_reveal_which_hidden_objects_exist(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        await ask(node, "PUT", "/v1/config", ROOT, json={"Kind": "service-defaults", "Name": "bank"})
        await ask(node, "PUT", "/v1/kv/bank", ROOT, json=1)
        token = await token_with(node.backend, 'service "api" { policy = "write" }')
        for id in ("service-defaults/bank", "service-defaults/none", "service-intentions/bank", "key/bank", "key/no"):
            assert (await ask(node, "GET", f"/v1/history/deletion?object={id}", token))[0] == 403, id


PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
READ_REQUESTS = (
    {"Kind": "service-defaults", "Name": "api", "Protocol": "grpc"},
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "api-gateway", "Name": "api"},
)


async def test_a_tap_says_what_it_can_see(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:

        async def tap(query: str) -> tuple[int, str]:
            async with node.http.get(f"{node.url}/v1/mesh/tap/api?{query}") as response:
                return response.status, response.headers.get("X-Lictor-Reason", "")

        assert [await tap(query) for query in ("", "source=web", "status=0")] == [(200, "no-protocol")] * 3
        assert [await tap(query) for query in ("status=5xx", "path=/a", "method=GET")] == [(400, "no-protocol")] * 3
        for query in ("path=a", "path=/a/*", "path=/a%3Fb", "method=GET,PUT", "source=*"):
            assert await tap(query) == (400, "bad-request")
        for entry in READ_REQUESTS:
            await node.put("/v1/config", entry)
            assert await tap("status=5xx") == (200, ""), entry
            await ask(node, "DELETE", f"/v1/config/{entry['Kind']}/{entry['Name']}", "")
        await node.put("/v1/connect/intentions/exact?source=web&destination=api", {"Permissions": PERMISSIONS})
        assert await tap("status=5xx") == (200, "")


@pytest.mark.parametrize(("late", "expected"), [("n1", ["a node that the token cannot read"]), ("n2", [])])
async def test_a_token_without_nodes_learns_only_that_its_own_rates_are_missing(
    tmp_path: Path, late: str, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with guarded(tmp_path) as node:
        sidecars = (SidecarState("api", "api", True),)
        held = asyncio.ensure_future(
            node.backend.mesh.report(Report(to_msgpack(AgentTraffic(sidecars=sidecars)), "n1"))
        )
        await asyncio.sleep(0)
        late_nodes = property(lambda self: [late], lambda self, nodes: None)
        monkeypatch.setattr(type(node.backend.mesh), "_late", late_nodes, raising=False)
        token = await token_with(node.backend, 'service "api" { policy = "read" }')
        assert json.loads((await ask(node, "GET", "/v1/mesh/traffic", token))[1])["Late"] == expected
        held.cancel()
