"""A canary rollout on its service's page."""

import pytest
from playwright.async_api import Page, expect

from node.server.traffic.canary.decision import Observation, decide
from node.server.traffic.canary.service import Service
from raftstate.model.rows.canary import Sample
from tests.support.api.http_api import Node
from tests.support.traffic.canary import deploy, outcomes

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_rollout_shows_its_figures_and_can_be_ended(empty: Node, page: Page) -> None:
    await deploy(empty, "v1", "<b>v2</b>")
    card = page.get_by_role("region", name="Canary")
    for button, ending in (("Abort", "Rolled back"), ("Promote", "Promoted")):
        await empty.put("/v1/canary/shop", {"To": "version=<b>v2</b>"})
        for elapsed_s in (0, 300, 60):
            service = Service(empty.backend.machine.store, "shop")
            seen = Observation(elapsed_s, Sample(outcomes(600, 3), outcomes(200, 2)), 1, 1)
            await empty.backend.apply(service.command_for(decide(service.canary, seen)))
        await page.goto("/ui/services/shop")
        await expect(card.locator("[aria-current]")).to_have_text("25 %")
        await expect(card.get_by_role("row", name="Canary").get_by_role("cell")).to_contain_text(["1", "200", "1 %"])
        await card.get_by_role("button", name=button).click()
        await page.get_by_role("dialog").get_by_role("button", name=button).click()
        await expect(card.get_by_role("heading")).to_have_text(f"Canary version=<b>v2</b> {ending}")
        await expect(card.get_by_role("button")).to_have_count(0)
