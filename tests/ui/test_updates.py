"""Live updates do not disturb the user, and long texts can be read."""

import re

import pytest
from playwright.async_api import Page, Request, expect

from tests.support.api.http_api import Node
from tests.ui import meshes
from tests.ui.forms import click, control
from tests.ui.site import backend_of, instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")


def traffic(node: Node, rate: float, *callers: str) -> None:
    pairs = [meshes.pair(name, "api", rate, 5.0) for name in callers]
    backend_of(node).traffic = meshes.traffic([*pairs, meshes.refused("web", "api", rate)])


@pytest.mark.parametrize("view", ["mesh?as=list", "services/api"])
async def test_an_update_keeps_the_focus_and_a_click_in_progress(empty: Node, page: Page, view: str) -> None:
    traffic(empty, 1.0, "cron")
    await page.goto(f"/ui/{view}")
    caller = page.get_by_role("link", name=re.compile("^cron"))
    await caller.focus()
    traffic(empty, 22.0, "batch", "cron")
    await expect(page.get_by_role("link", name=re.compile("^batch"))).to_be_visible()
    await expect(caller).to_be_focused()
    await page.get_by_role("button", name="Allow web to call api").hover()
    await page.mouse.down()
    traffic(empty, 33.0, "batch", "cron")
    await expect(page.get_by_role("main")).to_contain_text("33.0")
    await page.mouse.up()
    await expect(page.locator("#toasts")).to_contain_text("web may call api")


async def test_a_page_holds_one_connection_and_still_follows_everything(shop: Node, page: Page) -> None:
    waiting: set[Request] = set()
    counts = []

    def begin(request: Request) -> None:
        if "wait=" in request.url:
            waiting.add(request)

    page.on("request", begin)
    page.on("response", lambda response: waiting.discard(response.request))
    page.on("requestfailed", waiting.discard)
    await page.goto("/ui/services/catalog")
    routing = page.locator(".card", has_text="Routing")
    for weight in (70, 60):
        splits = [{"Weight": weight, "ServiceSubset": "v1"}, {"Weight": 100 - weight, "ServiceSubset": "v2"}]
        await shop.put("/v1/config", {"Kind": "service-splitter", "Name": "catalog", "Splits": splits})
        await register(shop, [instance("catalog", 2, weight)])
        await expect(routing).to_contain_text(f"{weight} %", timeout=10_000)
        await expect(page.get_by_role("link", name=f"catalog-{weight}")).to_be_visible()
        counts.append(len(waiting))
    assert max(counts) <= 1


async def test_the_search_waits_for_a_longer_name(empty: Node, page: Page) -> None:
    traffic(empty, 1.0, "web-admin")
    await page.goto("/ui/mesh")
    await expect(page.locator(".node")).to_have_count(3)
    await page.get_by_role("combobox", name="Find a service").press_sequentially("web-admin")
    await expect(page.get_by_role("complementary", name="Details").get_by_role("heading").first).to_have_text(
        "web-admin"
    )


async def test_long_tags_and_metadata_can_be_read(empty: Node, page: Page) -> None:
    tag = "traefik.http.routers.shop.rule=Host(`shop.example.com`) && PathPrefix(`/api/v2`)"
    await register(empty, [instance("web", 1, Tags=[tag], Meta={"k" * 40: "the-value-of-a-long-key"})])
    await page.goto("/ui/services/web")
    await page.get_by_role("link", name="web-1").click()
    panel = page.get_by_role("dialog")
    assert await panel.get_by_text(tag).evaluate("tag => tag.scrollWidth <= tag.clientWidth")
    assert await panel.get_by_text("the-value-of").evaluate("value => value.clientWidth") > 150


async def test_the_preview_stays_in_sight_in_a_long_form(empty: Node, page: Page) -> None:
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": path}} for path in ("/a", "/b", "/c")]
    await empty.put("/v1/connect/intentions/exact?source=*&destination=api", {"Permissions": permissions})
    traffic(empty, 1.0, *(f"app-{number}" for number in range(11)))
    await page.set_viewport_size({"width": 1280, "height": 800})
    await page.goto("/ui/intentions")
    await page.get_by_role("button", name=re.compile("^All services → api")).click()
    await control(page, "Path of permission 1").fill("/other")
    preview = page.get_by_role("region", name="Effect on live calls")
    await expect(preview.get_by_role("heading")).to_be_in_viewport()
    await expect(preview).to_contain_text(re.compile(r"and 5 more(?!s)"))
    await expect(page.get_by_role("button", name="Save")).to_be_in_viewport(ratio=1)
    await click(page, "Save")
    await expect(page.get_by_role("dialog")).to_have_count(0)


async def test_two_pages_and_their_taps_leave_connections_for_other_requests(shop: Node, page: Page) -> None:
    pages = [page, await page.context.new_page()]
    for tab, service in zip(pages, ("cart", "catalog"), strict=True):
        async with tab.expect_request(re.compile("wait=")):
            await tab.goto(f"/ui/services/{service}")
        await click(tab, "Start tap")
        await expect(tab.get_by_role("region", name="Live tap")).to_contain_text("Waiting for calls…")
    assert [await tab.evaluate("document.hidden") for tab in pages] == [False, False]
    await register(shop, [instance("cart", 2, 77), instance("catalog", 2, 77)])
    for tab in pages:
        await expect(tab.get_by_role("link", name=re.compile("-77$"))).to_be_visible(timeout=10_000)
        await expect(tab.get_by_text("Not connected.")).to_have_count(0)
