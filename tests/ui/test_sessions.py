"""Sessions in the web UI: listing their locks, and destroying them."""

import re

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node
from tests.ui.keys import lock_holder, put

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_session_shows_its_locks_and_can_be_destroyed(empty: Node, page: Page) -> None:
    await page.goto("/ui/sessions")
    await expect(page.get_by_role("heading", name="No sessions")).to_be_visible()
    for name in ("idle", "cron <b>leader</b>"):
        session = await lock_holder(empty, name)
    for key in ("locks/a", "locks/b"):
        await put(empty, key, query=f"?acquire={session}")
    await expect(page.get_by_role("row", name=re.compile("^idle"))).to_contain_text("nothing")
    await expect(page.get_by_role("row", name="cron <b>leader</b>")).to_contain_text("2 keys")
    await page.get_by_role("button", name=re.compile("^Holding locks")).click()
    await page.get_by_role("table").get_by_role("link").click()
    panel = page.get_by_role("dialog", name="cron <b>leader</b>")
    await expect(panel.get_by_role("link")).to_have_text(["locks/a", "locks/b"])
    await panel.get_by_role("button", name="End this session").click()
    asked = page.get_by_role("dialog", name="End this session?")
    await expect(asked).to_contain_text("2 keys it holds will be released")
    await asked.get_by_role("button", name="End session").click()
    await expect(page.get_by_role("dialog")).to_have_count(0)
    await expect(page.get_by_text("Nothing matches.")).to_be_visible()
    assert [row["Name"] for row in await empty.get("/v1/session/list")] == ["idle"]
    assert "Session" not in (await empty.get("/v1/kv/locks/a"))[0]
