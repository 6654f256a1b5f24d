"""The calls that proxies count reach a drain and a canary, through the agent and the server."""

import asyncio
from pathlib import Path
from typing import Any

from raftstate.model.proxy.breakdown import Outcomes
from raftstate.model.proxy.draining import OPEN_CALLS_PATH
from tests.support.nodes.small_mesh import poll, small_mesh


async def test_a_request_is_open_until_it_ends(tmp_path: Path) -> None:
    async with small_mesh(tmp_path) as mesh:

        async def instances() -> dict[str, Any]:
            return {row["ID"]: row for row in await mesh.node.get(OPEN_CALLS_PATH)}

        mesh.hung.add(b"GET /cart/slow")
        requests = [asyncio.create_task(mesh.get("/cart/slow", via=via)) for via in ("web", "edge")]
        busy = await poll(instances, lambda rows: rows["shop-1"]["Calls"]["Requests"] == {"web": 1, "edge": 1})
        assert sum(busy["edge-1"]["Calls"]["Requests"].values()) == 1
        assert (busy["shop-1"]["AcceptsCalls"], busy["web-1"]["AcceptsCalls"]) == (True, False)
        for request in requests:
            request.cancel()
        idle = await poll(instances, lambda rows: not rows["shop-1"]["Calls"]["Requests"])
        assert not idle["shop-1"]["Calls"]["Connections"], "an idle HTTP connection is no call"

        await mesh.get(via="web")
        await mesh.node.put("/v1/agent/service/maintenance/shop-1?enable=true", None)
        shop = (await instances())["shop-1"]
        assert shop["Calls"]["Activity"] > idle["shop-1"]["Calls"]["Activity"]
        assert busy["shop-1"]["CriticalChecks"] == []
        assert "Service Maintenance Mode" in shop["CriticalChecks"]


async def test_the_outcomes_of_a_subset_reach_the_leader(tmp_path: Path) -> None:
    async with small_mesh(tmp_path) as mesh:

        async def totals() -> Outcomes:
            reports = await mesh.node.backend.mesh.subset_reports("shop")
            return reports.nodes["n1"].subsets.get("canary", Outcomes())

        async def totals_after_a_call() -> Outcomes:
            await mesh.get(via="web")
            return await totals()

        resolver = {"DefaultSubset": "canary", "Subsets": {"canary": {}}}
        await mesh.write({"Kind": "service-resolver", "Name": "shop"} | resolver)
        await poll(totals_after_a_call, lambda outcomes: outcomes.calls)
        mesh.statuses[b"GET /cart/broken"] = 500
        assert [await mesh.get(path, via="web") for path in ("/missing", "/missing", "/cart/broken")] == [
            404,
            404,
            500,
        ]
        outcomes = await poll(totals, lambda outcomes: outcomes.errors)
        assert (outcomes.errors, outcomes.client_errors, outcomes.latency.total) == (1, 2, outcomes.calls)
