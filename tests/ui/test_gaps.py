"""No view says "none", "0" or "healthy" about what a failing request or a limited token hides from it."""

import re
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, expect

from tests.support.api.acl import token_with
from tests.support.api.http_api import Node
from tests.ui.forms import GATEWAY, click
from tests.ui.guarded import call, follow_link, guarded_site, tab
from tests.ui.keys import lock_holder, put
from tests.ui.site import backend_of, open_shop

pytestmark = pytest.mark.asyncio(loop_scope="module")

LIMITED = (
    'service "cart" { policy = "read" } service "edge" { policy = "read" } session_prefix "" { policy = "write" }'
)
NODES = 'node_prefix "" { policy = "read" } operator = "read"'


class View(NamedTuple):
    url: str
    requests: tuple[str, ...]
    """Each of these paths fails in turn."""
    claims: str
    """A pattern for what would be false, or unfounded, without any one of them."""
    hidden: str
    """What a token with `LIMITED` and `NODES` is told."""
    landmark: str = ""
    """A text that appears despite the last of the failing requests."""


TRAFFIC = "/v1/mesh/traffic"
VIEWS = [
    View("mesh", ("/v1/internal/ui/services", TRAFFIC), r"No services|Calls0/s|without calls", "service:read"),
    View("services", ("/v1/internal/ui/services", TRAFFIC), "No services|Healthy", "service:read", "cart"),
    View("services/cart", (TRAFFIC,), "No recent|none", "service:read", "cart-1"),
    View("services/cart", ("/v1/health/service/", "/v1/connect/"), "No inst|No intention", "service:read", "cart-1"),
    View("gateways", ("/v1/mesh/gateways",), "No gateways|0 routes", "mesh:read"),
    View("gateways/edge", ("/v1/health/service/", "/v1/mesh/gateways"), "Working", "mesh:read"),
    View("nodes", ("/v1/catalog/nodes", "/v1/health/state/"), "No node|client-4Healthy", "service:read"),
    View("nodes/client-4", ("/v1/catalog/node-services/", TRAFFIC), "Nothing|No node is|none", "service:", "Address"),
    View("intentions", ("/v1/connect/intentions",), "No intentions", "intentions:read"),
    View("configuration", ("/v1/config/",), "No configuration", "service:read"),
    View("keys", ("/v1/kv/",), "No keys", "key:read"),
    View("keys?key=held", ("/v1/kv/",), "Not locked|Save", "Permission denied"),
    View("sessions", ("/v1/session/list", "/v1/internal/ui/locks"), "No sessions|nothing", "key:read", "holder"),
    View("access", ("/v1/acl/tokens",), "No tokens", "Permission denied"),
    View("history", ("/v1/history",), "has no change", "lacks read access"),
    View("cluster", (TRAFFIC,), "No sidecar|None of", "service:read", "Sidecar certificates"),
]  # fmt: skip


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    async with guarded_site(tmp_path_factory.mktemp("gaps")) as node:
        await open_shop(node)
        await node.put("/v1/config", GATEWAY)
        await put(node, "held", query=f"?acquire={await lock_holder(node, 'holder')}")
        yield node


async def fail(route: Route) -> None:
    await route.fulfill(status=500, body="the disk is on fire")


async def claims(page: Page, view: View) -> list[str]:
    """Return the view's visible claims."""
    text = await page.get_by_role("main").inner_text()
    return re.findall(view.claims, re.sub(r"[\t\n]", "", text))


@pytest.mark.parametrize("view", VIEWS, ids=lambda view: view.url)
async def test_a_failing_request_is_not_taken_for_an_empty_one(browser: Browser, node: Node, view: View) -> None:
    async with tab(browser, node.url) as page:
        for path in view.requests:
            await page.unroute_all()
            await page.route(re.compile(re.escape(path)), fail)
            await page.goto(f"/ui/{view.url}")
            await expect(page.get_by_role("main")).to_contain_text("the disk is on fire")
            if path == view.requests[-1]:
                await expect(page.get_by_role("main")).to_contain_text(view.landmark)
            assert await claims(page, view) == [], path


@pytest.mark.parametrize("view", VIEWS, ids=lambda view: view.url)
async def test_a_limited_token_is_told_what_it_lacks(browser: Browser, node: Node, view: View) -> None:
    async with tab(browser, node.url, await token_with(backend_of(node), f"{LIMITED} {NODES}")) as page:
        await page.goto(f"/ui/{view.url}")
        await expect(page.get_by_role("main")).to_contain_text(view.hidden)
        await expect(page.get_by_role("main")).to_contain_text(view.landmark)
        assert await claims(page, view) == []
        await expect(page.locator("body")).not_to_contain_text(re.compile("payments|ledger|All is well"))


async def test_each_view_names_only_the_permission_that_it_misses(browser: Browser, node: Node) -> None:
    async with tab(
        browser, node.url, await token_with(backend_of(node), LIMITED + 'key_prefix "" { policy = "write" }')
    ) as page:
        await page.goto("/ui/services/cart")
        await expect(page.locator(".state")).to_contain_text("instances for which it lacks node:read")
        await expect(page.get_by_role("main")).not_to_contain_text("No instances")
        await follow_link(page, "/ui/keys?in=other/")
        await expect(page.get_by_role("heading", name="This folder is empty")).to_be_visible()
        await expect(page.get_by_text("Some results are hidden")).to_have_count(0)
        await follow_link(page, "/ui/nodes/client-4")
        await expect(page.locator(".state")).to_contain_text("node:read")


async def test_a_confirmation_does_not_count_what_it_cannot_see(browser: Browser, node: Node) -> None:
    async with tab(browser, node.url, await token_with(backend_of(node), LIMITED)) as page:
        await page.goto("/ui/sessions")
        await page.get_by_role("link", name="holder").click()
        await click(page, "End this session")
        await expect(page.get_by_role("dialog").last).to_contain_text("It may hold keys that you cannot see.")
    await put(node, "folder/a")
    async with tab(browser, node.url) as page:
        await page.goto("/ui/keys?in=folder/")
        await page.route(re.compile(r"\?keys$"), fail)
        await click(page, "Delete folder")
        await expect(page.locator("#toasts")).to_contain_text("the disk is on fire")
        await expect(page.get_by_role("dialog")).to_have_count(0)
    await call(node, "DELETE", "/v1/kv/folder/a")


async def test_nothing_stays_healthy_once_the_node_is_gone(browser: Browser, node: Node) -> None:
    async with tab(browser, node.url) as page:
        for url, claim in (
            ("services", "Healthy"),
            ("services/cart", "instance healthy"),
            ("cluster", "are healthy"),
        ):
            await page.goto(f"/ui/{url}")
            await expect(page.get_by_role("main")).to_contain_text(claim)
            await page.context.set_offline(True)
            await expect(page.locator(".pulse")).to_have_text("Status unknown")
            await expect(page.get_by_role("main")).not_to_contain_text(claim)
            await page.context.set_offline(False)


async def test_a_figure_cannot_be_drawn_without_its_state(browser: Browser, node: Node) -> None:
    script = """async () => {
      const { figureText } = await import("/ui/assets/parts/figure.js");
      const gaps = [null, { isHidden: true }, { isStale: true }, { isFailure: true }, undefined];
      const draw = (gap, value) => {
        try { return figureText(gap && { ...gap, text: "Why." }, value); } catch (error) { return error.name; }
      };
      return [7, 0].map((value) => gaps.map((gap) => draw(gap, value)));
    }"""
    async with tab(browser, node.url) as page:
        await page.goto("/ui/sessions")
        assert await page.evaluate(script) == [
            ["7", "7 partial", "7 stale", "unknown", "TypeError"],
            ["0", "hidden", "0 stale", "unknown", "TypeError"],
        ]


async def test_the_last_status_is_not_current_on_the_next_view(browser: Browser, node: Node) -> None:
    async with tab(browser, node.url) as page:
        await page.goto("/ui/services")
        await expect(page.get_by_role("main")).to_contain_text("Healthy")
        await page.route("**/v1/mesh/status*", fail)
        await follow_link(page, "/ui/services?q=cart")
        await expect(page.get_by_role("row", name="cart")).to_contain_text("No problem known")
