"""Web UI accessibility: axe-core's rules on each view, in light and dark themes and at phone width."""

from pathlib import Path
from typing import Literal

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S
from tests.ui.gateways import add_gateways
from tests.ui.site import open_shop, site

axe = pytest.importorskip("axe_playwright_python.async_playwright", reason="needs the extra `test-all`")
pytestmark = pytest.mark.asyncio(loop_scope="module")

RULES = {
    "light": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"],
    "dark": ["color-contrast", "link-in-text-block"],  # the others judge no colours
}
DETAILS = (
    "/ui/services/catalog", "/ui/nodes/client-4", "/ui/mesh?pick=payments", "/ui/mesh?as=list", "/ui/nowhere",
    "/ui/gateways/edge",
    "/ui/keys?new=app/", "/ui/configuration?new", "/ui/configuration?kind=service-router&name=catalog",
    "/ui/configuration?new=http-route",
)  # fmt: skip


async def views(page: Page) -> list[str]:
    """Return the addresses of all views that the navigation leads to, and some below them."""
    await page.goto("/ui/")
    links = page.get_by_role("navigation").get_by_role("link")
    await expect(links.first).to_be_visible()
    return [str(await link.get_attribute("href")) for link in await links.all()] + list(DETAILS)


async def shown(page: Page, view: str) -> None:
    """Open a view and wait for its content."""
    await page.goto(view)
    await page.locator("#main .view > :not(.loading)").first.wait_for()


@pytest.mark.parametrize("scheme", ["light", "dark"])
async def test_every_view_meets_wcag_aa(browser: Browser, tmp_path: Path, scheme: Literal["light", "dark"]) -> None:
    found = {}
    async with site(tmp_path) as node:
        await open_shop(node)
        await add_gateways(node)
        # The checker is code that the page's own policy would refuse.
        context = await browser.new_context(base_url=node.url, color_scheme=scheme, bypass_csp=True)
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        for view in await views(page):
            await shown(page, view)
            results = await axe.Axe().run(page, options={"runOnly": RULES[scheme], "resultTypes": ["violations"]})
            if results.violations_count:
                found[view] = results.generate_report()
        await context.close()
    assert not found, "\n\n".join(f"{view}\n{report}" for view, report in found.items())


async def test_no_view_is_wider_than_a_phone(shop: Node, page: Page) -> None:
    await add_gateways(shop)
    await page.set_viewport_size({"width": 360, "height": 740})
    wide = {}
    for view in await views(page):
        await shown(page, view)
        width = await page.evaluate("document.documentElement.scrollWidth")
        if width > 360:
            wide[view] = width
    assert wide == {}
