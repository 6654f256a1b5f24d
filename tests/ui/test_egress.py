"""The web UI lists the connections that leave the mesh."""

import time

import pytest
from playwright.async_api import Page, expect

from node.backend.protocol.reports import AgentTraffic, EgressTraffic
from node.observability.traffic.merge import traffic_of
from raftstate.model.proxy.transparent import MESH_ONLY, EgressCounts
from tests.support.api.http_api import Node

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_destinations_are_listed_for_the_mesh_and_for_their_caller(shop: Node, page: Page) -> None:
    blocked = EgressCounts("smtp.example", 25, blocked=3, last_blocked=time.time(), blocked_by=MESH_ONLY)
    passed = EgressCounts("2001:db8::1", 443, connections=7, last_connection=time.time())
    report = AgentTraffic(egress=(EgressTraffic("cart", blocked), EgressTraffic("storefront", passed)))
    traffic = await (await page.request.get("/v1/mesh/traffic")).json()
    traffic["Egress"] = traffic_of([("n1", report)], ())["Egress"]
    await page.route("**/v1/mesh/traffic*", lambda route: route.fulfill(json=traffic))
    table = page.get_by_role("table", name="Connections leaving the mesh")
    await page.goto("/ui/mesh")
    await expect(table.get_by_role("row").filter(has_text="[2001:db8::1]:443")).to_contain_text("storefront7")
    await page.goto("/ui/services/cart")
    await expect(table.get_by_role("rowheader")).to_have_text(["smtp.example:25"])
