"""The pages give the same answers as the commands: who leads, who is down, and who may call whom."""

from __future__ import annotations

import random
import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.api.http_api import Node
from tests.support.nodes.federation import federation
from tests.ui.site import instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")

MATRIX_VERDICT = """async (rows) => {
  const { decider, effect, overrides, verdictOf } = await import("/ui/assets/intentions/decide.js");
  const decided = decider(rows)("web", "api");
  return verdictOf(decided, "deny", overrides(rows, "web", "api", decided, decided ? effect(decided) : "deny"));
}"""


async def test_a_failover_and_an_outage_are_shown_after_a_reload(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, servers=3, clients=1) as fed:
        datacenter = fed["dc1"]
        url = f"http://{datacenter.config.node('client-1').http_endpoint}"
        await datacenter.put("/v1/event/fire/deploy")
        first = (await datacenter.leader()).replica.id
        await datacenter.stop(first)
        second = (await datacenter.leader()).replica.id
        async with await browser.new_context(base_url=url) as context:
            page = await context.new_page()
            await page.goto("/ui/cluster")
            timeline = page.get_by_role("group", name="Timeline")
            await expect(timeline).to_contain_text(f"{second} leads in term")
            await expect(timeline).to_contain_text("event/deploy")
            await expect(page.get_by_role("list", name=first)).to_have_text(re.compile("Leader.*Down$"))
            await expect(page.get_by_role("list", name=second)).to_have_text(re.compile("Follower.*Leader$"))
            await page.goto("/ui/nodes")
            row = page.get_by_role("row", name=re.compile(f"^{second}"))
            await expect(row).to_contain_text("Leader")
            await datacenter.stop(second)
            await expect(row).to_contain_text("Not reachable")
            await expect(row).not_to_contain_text("Leader")


async def test_the_matrix_agrees_with_intentions_check(empty: Node, page: Page) -> None:
    rng = random.Random(1)
    await register(empty, [instance("web", 1), instance("api", 1)])
    await page.goto("/ui/intentions")
    actions = [{"Action": action} for action in ("allow", "deny")]
    rules = [action | {"HTTP": {"PathPrefix": path}} for action in actions for path in ("/", "/a")]
    for _ in range(150):
        source, destination = (rng.choice(("*", name, f"{name}-1")) for name in ("web", "api"))
        body = rng.choice(actions if destination == "*" else [*actions, {"Permissions": rng.sample(rules, 2)}])
        await empty.put(f"/v1/connect/intentions/exact?source={source}&destination={destination}", body)
        verdict = (await empty.get("/v1/connect/intentions/check?source=web&destination=api"))["Verdict"]
        rows = await empty.get("/v1/connect/intentions")
        expected = {"allowed": "allow", "denied": "deny"}.get(verdict, "requests")
        assert await page.evaluate(MATRIX_VERDICT, rows) == expected, rows
        for row in rng.sample(rows, 2) if len(rows) > 3 else ():
            async with empty.http.delete(f"{empty.url}/v1/connect/intentions/{row['ID']}") as response:
                assert response.ok
