"""The pages give the same answers as the commands: who leads, and who is down."""

import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.nodes.federation import federation

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_failover_and_an_outage_are_shown_after_a_reload(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, servers=3, clients=1) as fed:
        datacenter = fed["dc1"]
        url = f"http://{datacenter.config.node('client-1').http_endpoint}"
        await datacenter.put("/v1/event/fire/deploy", "version 7")
        first = (await datacenter.leader()).replica.id
        await datacenter.stop(first)
        second = (await datacenter.leader()).replica.id
        async with await browser.new_context(base_url=url) as context:
            page = await context.new_page()
            await page.goto("/ui/cluster")
            timeline = page.get_by_role("group", name="Timeline")
            await expect(timeline).to_contain_text(f"{second} leads in term")
            await timeline.get_by_text("The event deploy was fired").click()
            await expect(timeline).to_contain_text("version 7")
            await expect(page.get_by_role("list", name=first)).to_have_text(re.compile("Leader.*Down$"))
            await expect(page.get_by_role("list", name=second)).to_have_text(re.compile("Follower.*Leader$"))
            await page.goto("/ui/nodes")
            row = page.get_by_role("row", name=re.compile(f"^{second}"))
            await expect(row).to_contain_text("Leader")
            await datacenter.stop(second)
            await expect(row).to_contain_text("Not reachable")
            await expect(row).not_to_contain_text("Leader")
