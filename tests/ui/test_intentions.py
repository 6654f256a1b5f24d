"""The intention results shown in the web UI match the sidecars' decisions."""

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_the_matrix_shows_a_denial_in_another_spelling(empty: Node, page: Page) -> None:
    await empty.put("/v1/connect/intentions/exact?source=*&destination=Billing", {"Action": "allow"})
    await empty.put("/v1/connect/intentions/exact?source=web&destination=db", {"Action": "allow"})
    await page.goto("/ui/intentions")
    await expect(page.get_by_role("button", name="web → Billing: allowed by All services")).to_be_visible()
    await empty.put("/v1/connect/intentions/exact?source=Web&destination=Billing", {"Action": "deny"})
    await expect(
        page.get_by_role("button", name="web → Billing: denied by Web → Billing", exact=True)
    ).to_be_visible()


async def test_an_intention_for_instances_is_shown_where_it_overrides_a_denial(empty: Node, page: Page) -> None:
    for name in ("web", "api"):
        await empty.put("/v1/agent/service/register", {"Name": name, "ID": f"{name}-1"})
    await empty.put("/v1/connect/intentions/exact?source=web-1&destination=api-1", {"Action": "allow"})
    await empty.put("/v1/connect/intentions/exact?source=web&destination=api", {"Action": "deny"})
    await page.goto("/ui/intentions")
    override = "web (web-1) → api (api-1) takes precedence, and allows the calls"
    await page.get_by_role("button", name=override).click()
    await expect(page.get_by_role("dialog")).to_contain_text(override)


async def test_a_new_star_in_a_denial_is_refused(empty: Node, page: Page) -> None:
    exact = "/v1/connect/intentions/exact?source=web&destination=api"
    await empty.put(exact, {"Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/admin/"}}]})
    await page.goto("/ui/intentions")
    await page.get_by_role("button", name="web → api").first.click()
    await page.get_by_label("Path of permission 1").fill("/admin/*")
    await expect(page.get_by_text("No observed call would be blocked")).to_be_visible()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("use the prefix '/admin/'")).to_be_visible()
    assert (await empty.get(exact))["Permissions"][0]["HTTP"]["PathPrefix"] == "/admin/"
