"""Common user flows in the web UI, in a real browser."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, Route, expect

from node.backend.protocol.load_rpcs import CallerLoad, Load, ServerLoad
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node, SigningBackend
from tests.support.promises import PATIENCE_S
from tests.ui import meshes
from tests.ui.site import backend_of, check, instance, register, servers

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.mark.smoke
async def test_a_denied_call_is_shown_explained_and_allowed(shop: Node, page: Page) -> None:
    await page.goto("/")
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs).to_contain_text("reports→ledger")
    await expect(needs).to_contain_text(meshes.DENIED)
    await needs.get_by_role("button", name="Allow reports to call ledger").click()
    await expect(page.get_by_role("status").filter(has_text="reports may call ledger")).to_be_visible()
    made = await shop.get("/v1/connect/intentions/exact?source=reports&destination=ledger")
    assert made["Action"] == "allow"
    backend_of(shop).traffic |= {"Pairs": [meshes.pair("reports", "ledger", 1.2)]}
    await expect(needs.get_by_role("listitem")).to_have_count(1)
    await expect(needs).to_contain_text("1 of 3 instances of catalog are unavailable")


EXACT = "/v1/connect/intentions/exact?destination=api&source="
PERMISSIONS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/ok"}},
]


async def press_allow(node: Node, page: Page) -> None:
    backend_of(node).traffic = meshes.traffic([meshes.refused("web", "api", 1.0)])
    await page.goto("/ui/mesh")
    await page.get_by_role("region", name="Needs attention").get_by_role("button", name="Allow web to").click()


@pytest.mark.parametrize("source", ["web", "*"])
async def test_allow_neither_replaces_nor_overrides_permissions(empty: Node, page: Page, source: str) -> None:
    await empty.put(EXACT + source, {"Permissions": PERMISSIONS})
    before = await empty.get("/v1/connect/intentions")
    await press_allow(empty, page)
    await expect(page.get_by_role("dialog")).to_contain_text("deny /admin")
    await expect(page.get_by_role("dialog").get_by_role("button", name="Allow")).to_have_count(0)
    assert await empty.get("/v1/connect/intentions") == before


async def test_allow_respects_permissions_that_were_added_while_it_asked(empty: Node, page: Page) -> None:
    await empty.put(EXACT + "web", {"Action": "deny"})
    await press_allow(empty, page)
    confirm = page.get_by_role("dialog").get_by_role("button", name="Allow")
    await expect(confirm).to_be_visible()
    await empty.put(EXACT + "*", {"Permissions": PERMISSIONS})
    await confirm.click()
    await expect(page.get_by_role("dialog")).to_contain_text("deny /admin")
    assert (await empty.get(EXACT + "web"))["Action"] == "deny"


async def test_allow_keeps_the_jwt_that_other_callers_need(empty: Node, page: Page) -> None:
    await empty.put(EXACT + "web", {"Action": "deny", "Description": "not yet"})
    await empty.put(EXACT + "*", {"Action": "allow", "JWT": {"Providers": [{"Name": "login"}]}})
    await press_allow(empty, page)
    await page.get_by_role("dialog").get_by_role("button", name="Allow").click()
    await expect(page.get_by_role("status").filter(has_text="web may call api")).to_be_visible()
    made = await empty.get(EXACT + "web")
    assert (made["Action"], made["Description"], made["JWT"]["Providers"][0]["Name"]) == ("allow", "not yet", "login")


async def test_audit_mode_is_not_mentioned_after_it_has_ended(empty: Node, page: Page) -> None:
    pairs = [meshes.audited("web", "api", 2.0)]
    backend_of(empty).traffic = meshes.traffic(pairs, [meshes.sidecar("api") | {"Intentions": "audit"}])
    await page.goto("/ui/mesh")
    mentions = page.get_by_role("button", name=re.compile("allowed by audit mode"))
    await expect(mentions.first).to_be_attached()
    backend_of(empty).traffic = meshes.traffic(pairs, [meshes.sidecar("api")])
    await expect(mentions).to_have_count(0)
    await expect(page.get_by_text("allowed only by audit mode")).to_have_count(0)


async def test_calls_allowed_only_by_audit_mode_are_shown(empty: Node, page: Page) -> None:
    pairs = [meshes.audited("web", "api", 2.0), meshes.pair("web", "db", 1.0)]
    shown = meshes.traffic(pairs, [meshes.sidecar("api") | {"Intentions": "audit"}])
    backend_of(empty).traffic = shown
    await page.goto("/ui/mesh")
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs.get_by_role("listitem")).to_have_count(1)
    await expect(needs).to_contain_text(f"calls from web to api are allowed only by audit mode: {meshes.DENIED}")
    await needs.get_by_role("button", name="Allow web to call api").click()
    await expect(needs).to_be_hidden()


async def test_all_problems_can_be_listed(empty: Node, page: Page) -> None:
    backend_of(empty).traffic = meshes.traffic([meshes.refused(f"web-{n}", "api", 1.0) for n in range(5)])
    await page.goto("/ui/mesh")
    needs = page.get_by_role("region", name="Needs attention")
    await expect(needs.get_by_role("listitem")).to_have_count(3)
    await needs.get_by_role("button", name="Show 2 more").click()
    await expect(needs.get_by_role("listitem")).to_have_count(5)


async def test_the_mesh_graph_links_to_a_pair_and_to_a_services_neighbours(shop: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    details = page.get_by_role("complementary", name="Details")
    await page.get_by_role("button", name=re.compile("^payments, warning")).click()
    await expect(details).to_contain_text("Called bycheckout")
    await details.get_by_role("button", name="checkout").click()
    await expect(details).to_contain_text("p99320 ms")
    await page.get_by_role("combobox", name="Find a service").fill("payments")
    graph = page.get_by_role("group", name="Services and their calls")
    await expect(graph.get_by_role("button")).to_have_count(3)  # itself, its caller, and what it calls
    await page.get_by_role("button", name="List").click()
    await page.get_by_role("button", name=re.compile("^Rejected \\d")).click()
    await expect(page.get_by_role("table", name="Calls").get_by_role("row")).to_have_count(2)


async def test_five_hundred_services_are_shown_in_groups(empty: Node, page: Page) -> None:
    backend_of(empty).traffic = meshes.large(500)
    await page.goto("/ui/mesh")
    cards = page.get_by_role("group", name="Services and their calls").get_by_role("button")
    await expect(cards).to_have_count(25)
    await page.get_by_role("button", name=re.compile("^audit, 20 services")).click()
    await page.get_by_role("button", name="Expand group").click()
    member = page.get_by_role("button", name=re.compile("^audit-admin,"))
    await expect(member).to_be_visible()
    await expect(member).to_have_css("opacity", "1")


async def test_a_service_shows_its_instances_routes_and_callers(shop: Node, page: Page) -> None:
    await page.goto("/ui/services")
    await page.get_by_role("button", name=re.compile("^Failing \\d")).click()
    await page.get_by_role("link", name="catalog").click()
    await expect(page.get_by_role("heading", name="catalog", exact=True)).to_be_visible()
    chain = page.get_by_role("img", name=re.compile("Everything else routes to catalog · v1 .90 %."))
    await expect(chain).to_contain_text("/find…")
    for text in ("Called bystorefront", "Callsstock", "Who may call itmobile-apiAllowed"):
        await expect(page.locator(".card", has_text=text)).to_have_count(1)
    await page.get_by_role("link", name="catalog-3").click()
    panel = page.get_by_role("dialog", name="catalog-3")
    for text in ("GET /healthz: connection refused", "2.0.0", "client-4", "Ready", "expires in"):
        await expect(panel).to_contain_text(text)
    await page.keyboard.press("Escape")
    await expect(panel).to_have_count(0)


async def test_changes_appear_automatically(shop: Node, page: Page) -> None:
    await page.goto("/ui/services/stock")
    await expect(page.get_by_text("1 of 1 instance healthy")).to_be_visible()
    failing = check("HTTP on /healthz", "connection refused", "critical", "stock-1")
    await register(shop, [{"Node": "client-1", "Address": "10.0.1.1"}])
    stock = (await shop.get("/v1/catalog/service/stock"))[0]
    await register(shop, [{"Node": stock["Node"], "Address": stock["Address"], "Check": failing}])
    await expect(page.get_by_text("0 of 1 instance healthy")).to_be_visible()


async def test_a_node_shows_what_runs_on_it(shop: Node, page: Page) -> None:
    await page.goto("/ui/nodes")
    await page.get_by_role("button", name=re.compile("^With failing checks")).click()
    await page.get_by_role("link", name="client-4").click()
    row = page.get_by_role("row", name=re.compile("^catalog-3"))
    await expect(row).to_contain_text("Failing")


async def test_the_cluster_page_shows_the_servers(shop: Node, page: Page) -> None:
    await page.goto("/ui/cluster")
    await expect(page.get_by_text("server-2 is the leader in term 4.")).to_be_visible()
    await expect(page.locator(".card", has_text="server-3")).to_contain_text("2 entries")
    backend_of(shop).health = servers("server-1", ill="server-2")
    await expect(page.get_by_text("server-1 is the leader")).to_be_visible()
    await expect(page.locator(".servers .card", has_text="server-2")).to_contain_text("Not keeping up")


async def test_an_intention_is_created_after_previewing_its_effect(shop: Node, page: Page) -> None:
    await page.goto("/ui/intentions")
    await page.get_by_role("button", name="New intention").click()
    panel = page.get_by_role("dialog", name="New intention")
    await panel.get_by_label("From").fill("storefront")
    await panel.get_by_label("To", exact=True).fill("cart")
    await panel.get_by_role("radio", name="Denied").check()
    await expect(panel).to_contain_text("Blocks live calls")
    await panel.get_by_label("To", exact=True).fill("ledger")
    await expect(panel).to_contain_text("No observed call would be blocked or newly allowed.")
    await panel.get_by_role("button", name="Create").click()
    await expect(panel).to_have_count(0)
    made = await shop.get("/v1/connect/intentions/exact?source=storefront&destination=ledger")
    assert made["Action"] == "deny"


async def test_the_preview_knows_an_instance_by_its_id(empty: Node, page: Page) -> None:
    await empty.put("/v1/agent/service/register", {"Name": "web", "ID": "web-1"})
    await empty.put(EXACT + "web", {"Action": "allow"})
    backend_of(empty).traffic = meshes.traffic([meshes.pair("web", "api", 2.0)])
    await page.goto("/ui/intentions")
    await page.get_by_role("button", name="New intention").click()
    panel = page.get_by_role("dialog", name="New intention")
    await panel.get_by_label("From").fill("web-1")
    await panel.get_by_label("To", exact=True).fill("api")
    await panel.get_by_role("radio", name="Denied").check()
    await expect(panel).to_contain_text("May block calls")
    await expect(panel).to_contain_text("web:web-1 => api: denies it")


async def test_the_allow_button_names_a_denial_for_one_instance(empty: Node, page: Page) -> None:
    await empty.put(EXACT + "web:web-1", {"Action": "deny"})
    backend_of(empty).traffic = meshes.traffic([meshes.refused("web", "api", 2.0)])
    await page.goto("/ui/mesh")
    await page.get_by_role("region", name="Needs attention").get_by_role("button", name="Allow web to").click()
    await expect(page.get_by_text("decides these calls for one instance").first).to_be_visible()


async def test_an_intention_is_limited_to_named_ports(shop: Node, page: Page) -> None:
    await page.goto("/ui/intentions")
    await page.get_by_role("button", name="New intention").click()
    panel = page.get_by_role("dialog", name="New intention")
    await panel.get_by_label("From").fill("scraper")
    await panel.get_by_label("To", exact=True).fill("ledger")
    await panel.get_by_label("Ports").fill("metrics, admin")
    await panel.get_by_role("button", name="Create").click()
    await expect(panel).to_have_count(0)
    made = await shop.get("/v1/connect/intentions/exact?source=scraper&destination=ledger")
    assert (made["Action"], made["Ports"]) == ("allow", ["metrics", "admin"])
    await page.goto("/ui/services/ledger")
    await expect(page.get_by_text("scraper on metrics, admin")).to_be_visible()


async def test_markup_in_names_is_escaped(empty: Node, page: Page) -> None:
    markup = "<img src=x onerror=alert(1)>"
    rows = [
        instance("web", 1, Tags=[markup], Meta={"note": markup}, Checks=[check(markup, markup, "critical", "web-1")])
    ]
    await register(empty, rows)
    backend_of(empty).traffic = meshes.traffic([meshes.refused(markup, "web", 1.0)])
    seen: list[str] = []
    page.on("dialog", lambda dialog: seen.append(dialog.message))
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("button", name=f"Allow {markup} to call web")).to_be_visible()
    await page.goto("/ui/services")
    await expect(page.get_by_role("cell", name=markup)).to_be_visible()
    await page.get_by_role("link", name="web").click()
    await page.get_by_role("link", name="web-1").click()
    await expect(page.get_by_role("dialog").get_by_text(markup)).to_have_count(4)  # tag, metadata, check, output
    await expect(page.locator("img")).to_have_count(1)  # the page's own mark
    assert seen == []


async def test_slashes_in_a_name_do_not_change_its_urls(empty: Node, page: Page) -> None:
    name = "../nodes/a:1"
    await empty.put("/v1/agent/service/register", {"Name": name, "ID": "orders-1", "Port": 80})
    await page.goto("/ui/services")
    await page.get_by_role("link", name=name).click()
    await expect(page.get_by_role("heading", name=name, level=1)).to_be_visible()
    await expect(page.get_by_role("link", name="orders-1")).to_be_visible()


async def test_keyboard_search_and_navigation(shop: Node, page: Page) -> None:
    await page.goto("/ui/services")
    await expect(page.get_by_role("link", name="stock-db")).to_be_visible()
    await page.keyboard.press("/")
    await page.keyboard.type("stock")
    await expect(page.get_by_role("table").get_by_role("link")).to_have_count(2)
    await page.keyboard.press("ArrowDown")
    await page.keyboard.press("ArrowDown")
    await expect(page.get_by_role("link", name="stock-db")).to_be_focused()
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", name="stock-db")).to_be_focused()


async def test_a_lost_connection_is_reported_and_recovers(shop: Node, page: Page) -> None:
    await page.goto("/ui/services")
    await expect(page.get_by_role("link", name="cart")).to_be_visible()
    await page.context.set_offline(True)
    trouble = page.get_by_role("alert").filter(has_text="Not connected.")
    await expect(trouble).to_be_visible()
    await expect(page.get_by_role("link", name="cart")).to_be_visible()
    await page.context.set_offline(False)
    await expect(trouble).to_be_hidden()


async def test_a_node_without_an_agent_shows_who_checks_it(shop: Node, page: Page) -> None:
    definition = {"CheckID": "asked", "Name": "Orders answer", "Definition": {"TCP": "127.0.0.1:1"}}
    await shop.put(
        "/v1/catalog/register",
        {"Node": "rented", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}, "Check": definition},
    )
    await page.goto("/ui/nodes/rented")
    checks = page.locator("section").filter(has_text="External health checks").get_by_role("listitem")
    await expect(checks.filter(has_text="Orders answer").get_by_role("link")).to_have_text(shop.agent.options.node)


async def test_missing_resources_are_reported(shop: Node, page: Page) -> None:
    await page.goto("/ui/services/none")
    await expect(page.get_by_role("heading", name="No instance is registered")).to_be_visible()
    await page.goto("/ui/nodes/none")
    await expect(page.get_by_text("No node is named none.")).to_be_visible()
    await page.goto("/ui/nowhere")
    await expect(page.get_by_text("There is no page at this address.")).to_be_visible()


async def test_a_token_is_requested_once_and_kept_for_the_tab(browser: Browser, tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        context = await browser.new_context(base_url=node.url)
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        await page.goto("/ui/cluster")
        asked = page.get_by_role("dialog", name="Access token")
        await asked.get_by_label("Secret ID").fill("no token")
        await asked.get_by_role("button", name="Use token").click()
        await expect(asked).to_contain_text("This token is not valid in this cluster.")
        await asked.get_by_label("Secret ID").fill(ROOT)
        await asked.get_by_role("button", name="Use token").click()
        await expect(asked).to_have_count(0)
        await expect(page.get_by_role("button", name="Token in use")).to_be_visible()
        assert ROOT not in await page.evaluate("JSON.stringify([localStorage, document.cookie])")
        other = await context.new_page()
        await other.goto("/ui/services")
        await expect(other.locator("#side").get_by_role("button", name="Use a token")).to_be_visible()
        await context.close()


@pytest.mark.parametrize("width", [1360, 390])
async def test_long_names_do_not_overflow(empty: Node, page: Page, width: int) -> None:
    name = "customer_relationship_management-notification-dispatcher-eu-central-1-production"
    await register(empty, [instance(name, 1)])
    backend_of(empty).traffic = meshes.traffic(
        [meshes.refused(name, f"{name}-2", 1.0), meshes.pair(name, "api", 2.0)]
    )
    await page.set_viewport_size({"width": width, "height": 900})
    for address in (f"/ui/services/{name}", "/ui/mesh", "/ui/services"):
        await page.goto(address)
        await expect(page.locator("#main").get_by_text(name).first).to_be_visible()
        assert await page.evaluate("document.documentElement.scrollWidth") <= width, address
    await page.goto(f"/ui/services/{name}")
    card = page.locator(".card", has=page.get_by_role("heading", name="Calls", exact=True))
    await expect(card).to_contain_text(meshes.DENIED)
    link = await card.get_by_role("link", name=f"{name}-2").bounding_box()
    assert link is not None
    assert link["height"] < 120, "it is broken into lines of some words, not of single letters"
    for head in await page.get_by_role("columnheader").filter(visible=True).all():
        box = await head.bounding_box()
        assert box is not None
        assert box["height"] < 60


async def test_a_deleted_token_prompts_for_a_new_one(browser: Browser, tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert isinstance(node.backend, SigningBackend)
        secret = await token_with(
            node.backend, 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
        )
        context = await browser.new_context(base_url=node.url)
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        await page.goto("/ui/services")
        await page.evaluate("secret => sessionStorage.setItem('lictor-token', secret)", secret)
        await page.reload()
        await expect(page.get_by_role("button", name="Token in use")).to_be_visible()
        _, own, _ = await ask(node, "GET", "/v1/acl/token/self", secret)
        accessor = json.loads(own)["AccessorID"]
        assert (await ask(node, "DELETE", f"/v1/acl/token/{accessor}", ROOT))[0] == 200
        asked = page.get_by_role("dialog", name="Access token")  # the page's waiting query ends with the token
        await expect(asked).to_contain_text("Your token has expired or was deleted.")
        await asked.get_by_label("Secret ID").fill(ROOT)
        await asked.get_by_role("button", name="Use token").click()
        await page.get_by_role("link", name="Nodes").click()
        await expect(page.get_by_role("table", name="Nodes")).to_be_visible()
        await context.close()


async def test_a_paused_agent_with_open_connections_is_reported(shop: Node, page: Page) -> None:
    await page.clock.install()
    await page.goto("/ui/services")
    await expect(page.get_by_role("link", name="cart")).to_be_visible()
    held: list[Route] = []
    await page.route("**/v1/**", held.append)
    await register(shop, [instance("newcomer", 1)])  # ends the query that waits, and the next one gets no answer
    trouble = page.get_by_role("alert").filter(has_text="Not connected.")
    async with asyncio.timeout(PATIENCE_S):
        while not held:
            await page.clock.run_for(1000)
    await page.clock.fast_forward(45_000)
    await expect(trouble).to_contain_text("This node is not responding.")
    await page.unroute("**/v1/**")
    await page.clock.run_for(10_000)
    await expect(trouble).to_be_hidden()
    await expect(page.get_by_role("link", name="newcomer")).to_be_visible()


async def test_the_keyboard_opens_and_closes_details_in_the_mesh(shop: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    details = page.get_by_role("complementary", name="Details")
    cart = page.get_by_role("button", name=re.compile("^cart, passing"))
    await cart.focus()
    await page.keyboard.press("Enter")
    await expect(details.get_by_role("heading", name="cart")).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(details).to_be_hidden()
    await expect(cart).to_be_focused()
    await page.keyboard.press("Enter")
    close = details.get_by_role("button", name="Close the details")
    await close.focus()
    await page.keyboard.press("Enter")
    await expect(details).to_be_hidden()
    await expect(cart).to_be_focused()


async def test_a_service_shows_its_ingress_paths_and_why_they_fail(shop: Node, page: Page) -> None:
    gateway = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080}]}
    rules = [{"Services": [{"Name": "checkout"}]}]
    route = {"Kind": "http-route", "Name": "pay", "Parents": [{"Name": "edge"}], "Hostnames": ["pay.example"]}
    for entry in (gateway, {**route, "Rules": rules}):
        await shop.put("/v1/config", entry)
    await page.goto("/ui/services/checkout")
    way = page.get_by_role("listitem").filter(has_text="http://pay.example:8080/*")
    await expect(way).to_contain_text("Gateway edge, listener web, http-route pay")
    await expect(way).to_contain_text("the gateway edge is not running")


async def test_an_external_service_shows_its_address_and_certificate(shop: Node, page: Page) -> None:
    seen = {
        "Service": "bank", "Places": ["api.bank.example:443"], "TLS": True, "CertificateNames": ["api.bank.example"],
        "CertificateExpires": "2030-01-01T00:00:00Z", "Trouble": "",
    }  # fmt: skip
    refused = {**seen, "CertificateNames": [], "CertificateExpires": "", "Trouble": "its certificate has expired"}
    gateways = [
        {**meshes.sidecar("egress", f"client-{n}"), "Instance": f"egress-{n}", "Outside": [one]}
        for n, one in enumerate((seen, refused))
    ]
    backend_of(shop).traffic = meshes.traffic([meshes.pair("checkout", "bank", 3)], gateways)
    await page.goto("/ui/services/bank")
    ways = page.get_by_role("listitem").filter(has_text="api.bank.example:443")
    await expect(ways.first).to_contain_text("api.bank.example:443TLS")
    await expect(ways.first).to_contain_text("Gateway egress-0. Its certificate, for api.bank.example, expires in")
    await expect(ways.last).to_contain_text("its certificate has expired")
    await expect(page.get_by_role("link", name="checkout")).to_be_visible()


async def test_the_cluster_page_lists_the_costliest_callers(shop: Node, page: Page) -> None:
    caller = CallerLoad("server-1", "<b>web-7</b>", "6a1253d2", "kv.list", 412, 38.0, rejected=9)
    backend_of(shop).load = Load((caller,), (ServerLoad("server-3", error="down"),))
    await page.goto("/ui/cluster")
    row = page.get_by_role("table", name="Costliest callers").get_by_role("row").last
    await expect(row).to_contain_text(re.compile("<b>web-7</b>6a1253d2kv.list.*38 s"))
    await expect(page.get_by_text("The callers of server-3 are missing.")).to_be_visible()
