"""Gateway pages, labels, charts and the live tap in the web UI."""

import re
import shlex
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec import to_builtins
from msgspec.structs import replace
from playwright.async_api import Browser, Locator, Page, Route, expect

from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import ReportCalls
from raftstate.model.proxy.observations import FailureStreak, ProxyObservations
from raftstate.model.proxy.traffic import TappedCall
from raftstate.model.wire import to_msgpack
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.api.http_api import Node
from tests.support.gateways.ingress import certificate_for
from tests.ui import meshes
from tests.ui.gateways import RATE_LIMITED, add_gateways, add_routes, requests, route, rule
from tests.ui.site import backend_of

pytestmark = pytest.mark.asyncio(loop_scope="module")

MARKUP = "/<img/src=x>"


@pytest_asyncio.fixture(loop_scope="module")
async def gateways(shop: Node) -> Node:
    """The shop with a gateway of each kind."""
    await add_gateways(shop)
    return shop


async def skip_to_next_poll(page: Page) -> None:
    """Advance the page's clock, which must have been installed before it loaded, by the longest polling interval."""
    await page.clock.fast_forward(4000)


def route_named(page: Page, name: str) -> Locator:
    return page.locator(".route").filter(has=page.get_by_role("heading", name=name, exact=True))


def figure(within: Locator, label: str) -> Locator:
    return within.locator(f"dt:text-is('{label}') + dd")


async def test_a_gateway_shows_its_routes_certificates_and_instances(gateways: Node, page: Page) -> None:
    await page.clock.install()
    await page.goto("/ui/services/edge")
    await expect(page).to_have_url(re.compile("/ui/gateways/edge$"))
    routes = page.get_by_role("region", name="Listener https").get_by_role("heading", level=4)
    await expect(routes).to_have_text(["partners", "api", "shop"])  # problems first
    await expect(route_named(page, "partners")).to_contain_text("Did you mean catalog?")
    api = route_named(page, "api")
    await expect(api.locator("dd")).to_have_text(["133/s", "3.2 %", "1.2 %", "17.9 ms", "90 ms"])
    await expect(api.locator(".target")).to_have_text(["mobile-api90 %", "catalog10 %"])
    await expect(figure(route_named(page, "stock"), "Connections")).to_have_text("0.4/s")
    certificates = page.get_by_role("table", name="Certificates").locator("tbody tr")
    await expect(certificates).to_contain_text([RATE_LIMITED[1:], "in 9 daysExpires soon", "Issuedin 70 days"])
    await expect(page.get_by_role("table", name="Instances").locator("code")).to_have_text("10.0.1.1")

    link = api.get_by_role("link", name="api", exact=True)
    await link.focus()
    backend_of(gateways).routes["edge"] = [requests("https", "api", 7.0)]
    await skip_to_next_poll(page)
    await expect(figure(api, "Requests")).to_have_text("7/s")
    await expect(link).to_be_focused()
    await link.click()
    await expect(page).to_have_url(re.compile(r"/ui/configuration\?kind=http-route&name=api$"))


async def test_gateways_and_external_services_are_listed_and_labelled(gateways: Node, page: Page) -> None:
    await page.goto("/ui/services?only=3")
    services = page.get_by_role("table", name="Services").get_by_role("link")
    await expect(services).to_have_text(["edgeAPI gateway", "egressTerminating gateway", "legacyIngress gateway"])
    await services.last.click()
    await expect(route_named(page, "cart")).to_contain_text("cart.ingress.*")
    await expect(figure(route_named(page, "cart"), "Requests")).to_have_text("3.5/s")
    await page.get_by_role("navigation").get_by_role("link", name="Gateways").click()
    await expect(page.get_by_role("row", name="edge")).to_contain_text("5 routes")
    await expect(page.get_by_role("row", name="egress")).to_contain_text(re.compile(r"\d/s"))
    await page.get_by_role("link", name="egress").click()
    await expect(route_named(page, "stripe")).to_contain_text("api.stripe.example:443")
    await page.get_by_role("link", name="stripe").click()
    await expect(page.locator(".summary")).to_have_text("External service")

    await page.get_by_role("navigation").get_by_role("link", name="Mesh").click()
    await expect(page.get_by_role("button", name="edge, API gateway")).to_contain_text("API gateway")
    await page.set_viewport_size({"width": 360, "height": 740})
    await expect(page.get_by_role("button", name="stripe, External service").locator(".kind")).to_have_text(
        "External"
    )
    boxes = await page.locator(".node .box").evaluate_all("all => all.map((one) => one.getBoundingClientRect())")
    assert all(box["left"] >= 0 and box["right"] <= 360 and box["width"] > 70 for box in boxes), boxes


async def test_two_hundred_routes_can_be_searched_sorted_and_listed(gateways: Node, page: Page) -> None:
    await add_routes(gateways, 200)
    await page.goto("/ui/gateways/edge")
    listener = page.get_by_role("region", name="Listener http", exact=True)
    names = listener.get_by_role("heading", level=4)
    await expect(names).to_have_count(10)
    await expect(names.first).to_have_text("tenant-5")  # it has errors
    await page.get_by_label("Sort by").select_option("Most requests")
    counted = [row for row in backend_of(gateways).routes["edge"] if row.listener == "http"]
    await expect(names.first).to_have_text(max(counted, key=lambda row: row.calls_per_s).route)
    for shown in (110, 201):
        await listener.get_by_role("button", name="Show more").click()
        await expect(names).to_have_count(shown)
    await page.get_by_role("searchbox", name="Search routes").fill("tenant-177.shop")
    await expect(page.get_by_role("heading", level=4)).to_have_text(["tenant-177"])


async def test_a_service_has_charts_and_a_live_tap(shop: Node, page: Page) -> None:
    await page.goto("/ui/services/cart")
    history = page.get_by_role("region", name="Last hour")
    await expect(history.locator(".values").first).to_have_text("70.6/s")
    await expect(history.get_by_role("img", name="Errors")).to_have_accessible_name(re.compile("peak 8.2 %"))
    await history.get_by_role("group").press("ArrowLeft")
    await expect(history.locator("header")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d"))

    tap = page.get_by_role("region", name="Live tap")
    await tap.get_by_label("Status").fill("bad")
    await tap.get_by_role("button", name="Start tap").click()
    await expect(tap.get_by_role("alert")).to_contain_text("status must be")
    await tap.get_by_label("Status").fill("5xx")
    await tap.get_by_label("Status").press("Enter")
    await expect(tap.get_by_role("alert")).to_contain_text("this filter cannot match")
    await tap.get_by_role("button", name="Declare that cart speaks HTTP").click()
    await page.get_by_role("button", name="Declare", exact=True).click()
    await expect(tap.get_by_role("status")).to_have_text("Waiting for calls…")
    calls = [
        TappedCall(
            "2026-11-02T08:14:00Z",
            "web",
            "web-1",
            "cart",
            "cart-1",
            "http",
            "GET",
            f"{MARKUP}{n}",
            status,
            "app",
            2.0,
        )
        for n in range(150)
        for status in (200, 503)
    ]
    await call_operator(shop.backend, ReportCalls(to_msgpack(calls)))
    await expect(tap).to_contain_text("150 calls")
    await expect(tap.locator("tbody tr")).to_have_count(100)
    await expect(tap.locator("tbody tr").first).to_contain_text(f"503GET {MARKUP}149")
    failed = replace(calls[0], grpc_status="INTERNAL")
    await call_operator(shop.backend, ReportCalls(to_msgpack([failed])))
    await expect(tap.locator("tbody tr").first.locator(".badge.bad")).to_have_text("INTERNAL")
    await tap.get_by_label("Method").fill("PUT")
    await tap.get_by_role("button", name="Stop tap").click()
    await expect(tap.get_by_role("status")).to_have_text("Stopped.")
    await expect(tap.locator("tbody tr")).to_have_count(100)


async def test_a_narrow_token_sees_the_listeners_but_no_routes(browser: Browser, tmp_path: Path) -> None:
    async with guarded(tmp_path) as node, await browser.new_context(base_url=node.url) as context:
        edge = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "https", "Port": 8443}]}
        egress = {"Kind": "terminating-gateway", "Name": "edge-out", "Services": [{"Name": "bank"}]}
        for entry in (edge, egress, route("payroll", "", rule("/", {"payroll": 1}))):
            assert (await ask(node, "PUT", "/v1/config", ROOT, json=entry))[0] == 200
        token = await token_with(node.backend, 'service_prefix "edge" { policy = "read" }')
        await context.add_init_script(f"sessionStorage.setItem('lictor-token', '{token}')")
        page = await context.new_page()
        await page.goto("/ui/gateways/edge")
        await expect(page.get_by_role("region", name="Listener https")).to_contain_text("No visible routes")
        await expect(page.get_by_role("main")).to_contain_text("States are unknown, because access control")
        await expect(page.get_by_role("main")).not_to_contain_text("payroll")
        await page.get_by_role("button", name="Start tap").click()
        await expect(page.get_by_role("region", name="Live tap")).to_contain_text("Permission denied")
        await page.goto("/ui/gateways/edge-out")
        await expect(page.get_by_role("region", name="Mesh listener")).to_contain_text("No visible services")
        await expect(page.get_by_role("main")).not_to_contain_text("0/s")
        await page.goto("/ui/gateways")
        await expect(page.get_by_role("row", name="API gateway")).to_contain_text("0 visible routes")


async def test_data_that_has_not_loaded_is_not_shown_as_empty(gateways: Node, page: Page) -> None:
    held: list[Route] = []

    def hold(request: Route) -> None:
        held.append(request)

    await page.route("**/v1/health/service/cart", hold)
    await page.goto("/ui/services/cart")
    await expect(page.locator(".sides").get_by_text(re.compile(r"\d/s")).first).to_be_visible()
    await expect(page.get_by_role("main")).not_to_contain_text("No instance")
    await held[0].continue_()
    await expect(page.locator(".summary")).to_contain_text("healthy")

    await page.route("**/v1/mesh/traffic*", hold)
    await page.goto("/ui/gateways/egress")
    await expect(route_named(page, "stripe")).to_be_visible()
    await expect(page.get_by_role("main")).not_to_contain_text("0/s")


async def test_a_pending_read_becomes_a_stale_read_when_the_quorum_is_lost(shop: Node, page: Page) -> None:
    await page.route("**/v1/internal/ui/services", lambda _: None)  # waits for a leader
    async with page.expect_request("**/v1/internal/ui/services"):
        await page.goto("/ui/services")
    lost = {"Cause": "quorum", "Level": 0, "Text": "there is no leader", "Remedy": "", "Service": ""}
    status = await shop.get("/v1/mesh/status") | {"Troubles": [lost]}
    await page.route("**/v1/mesh/status", lambda request: request.fulfill(json=status))
    async with page.expect_request("**/v1/internal/ui/services?stale", timeout=14_000):  # before the read times out
        pass
    await expect(page.get_by_role("link", name="cart", exact=True)).to_be_visible()


async def test_suggested_commands_quote_names(empty: Node, page: Page) -> None:
    await page.goto("/ui/services/a%26b's")
    await expect(page.get_by_role("main")).to_contain_text("""register -name 'a&b'"'"'s' -port""")
    command = "lictor gateway " + shlex.quote("a;b's (c)")
    script = "async (text) => (await import('/ui/assets/mesh/cards.js')).withCommands(text)[1].textContent"
    assert await page.evaluate(script, f"run {command}, then check the gateway's log") == command


async def test_an_external_service_that_is_not_registered_is_listed_as_failing(gateways: Node, page: Page) -> None:
    entry = {"Kind": "terminating-gateway", "Name": "partners", "Services": [{"Name": "bank"}]}
    assert (await ask(gateways, "PUT", "/v1/config", "", json=entry))[0] == 200
    await page.goto("/ui/services")
    await expect(page.get_by_role("row", name="bank")).to_contain_text("Not registered")
    await expect(page.locator(".pulse")).to_have_text(re.compile(r"\d+ problems?, \d+ warnings?"))


async def test_a_gateway_is_not_shown_as_working_while_its_listeners_fail(gateways: Node, page: Page) -> None:
    await page.clock.install()

    def occupy(*listeners: str) -> None:
        (edge,) = (row for row in backend_of(gateways).traffic["Sidecars"] if row["Service"] == "edge")
        edge["Observations"] = {"Unbound": dict.fromkeys(listeners, "address already in use")}

    occupy("https", "http", "postgres")
    await page.goto("/ui/gateways/edge")
    header = page.locator(".gateway-summary")
    await expect(header.locator(".badge.critical")).to_have_text("Failing")
    await expect(header).to_contain_text("all of its listeners are failing")
    await expect(page.get_by_role("region", name="Listener postgres")).to_contain_text("address already in use")
    occupy("postgres")
    await skip_to_next_poll(page)
    await expect(header.locator(".badge.warning")).to_have_text("Degraded")
    await expect(header).to_contain_text(re.compile(r"\d listeners? failing"))
    await expect(header).not_to_contain_text("Working")


async def test_a_route_with_errors_is_not_shown_as_working(gateways: Node, page: Page) -> None:
    await page.clock.install()
    backend = backend_of(gateways)
    backend.routes["edge"] = [requests("https", "api", 10.0, errors=1.0)]
    backend.routes["legacy"] = [replace(row, errors_per_s=1.0) for row in backend.routes["legacy"]]
    await page.goto("/ui/gateways/legacy")
    await expect(page.locator(".gateway-summary .badge.warning")).to_have_text("Degraded")
    await expect(page.locator(".listener header .badge").first).to_have_text("Degraded")
    await page.goto("/ui/gateways/edge")
    await expect(route_named(page, "api").locator("header .badge")).to_have_text("Degraded")
    await expect(route_named(page, "shop").locator("header .badge")).to_have_text("Working")

    backend.routes["edge"] = [requests("https", "api", 1.0, errors=1.0)]
    streak = FailureStreak("server-error", "app", 500, "ingress", "https", "edge", "", 9, 9000, 1.0, 9.0)
    (edge,) = (row for row in backend.traffic["Sidecars"] if row["Service"] == "edge")
    edge["Observations"] = to_builtins(ProxyObservations((streak,)))
    await skip_to_next_poll(page)
    await expect(route_named(page, "api").locator("header .badge")).to_have_text("Failing")
    assert "100 % of the requests to http-route api" in str((await gateways.get("/v1/mesh/status"))["Troubles"])

    backend.traffic = backend.traffic | {"Sidecars": [edge | {"Connected": False}]}
    await skip_to_next_poll(page)
    await expect(page.get_by_role("table", name="Instances")).to_contain_text("Proxy disconnected")


async def test_partly_rejected_calls_and_missing_data_are_shown_as_such(shop: Node, page: Page) -> None:
    limited = meshes.refused("web", "cart", 1.5) | {"CallsPerSecond": 6.5, "LastCall": meshes.time_text(0.1)}
    envoy = meshes.sidecar("cart") | {"ReportsCalls": False}
    backend_of(shop).traffic = meshes.traffic([limited], [envoy])
    await page.goto("/ui/mesh")
    await expect(page.locator(".edge")).to_have_class(re.compile("^edge warn(?!.*refused)"))
    await page.goto("/ui/services/cart")
    await expect(page.locator(".card", has_text="Called by")).to_contain_text("6.5/s, 1.5 rejected attempts/s")
    await expect(page.get_by_role("region", name="Live tap").get_by_text("cannot be tapped")).to_be_visible()

    history = to_builtins(replace(meshes.history(0.0), unreachable_servers=1))
    history["Points"][0]["CallsPerSecond"] = 12.0
    await page.route("**/v1/mesh/history/*", lambda route: route.fulfill(json=history))
    await page.goto("/ui/services/web")
    charts = page.get_by_role("region", name="Last hour")
    await expect(charts).to_contain_text("The history of 1 unreachable server is missing")
    await expect(charts.locator(".values").first).to_have_text("–")


async def test_each_filter_counts_the_routes_that_it_lists(gateways: Node, page: Page) -> None:
    await gateways.put("/v1/config", route("both", "", rule("/both", {"cart": 1}), listener=""))
    await page.goto("/ui/gateways/edge")
    for name, count in (("Idle", 2), ("All", 7)):  # a route is listed at each of its listeners
        button = page.get_by_role("button", name=name)
        await button.click()
        await expect(page.locator(".route")).to_have_count(count)
        await expect(button).to_have_text(f"{name} {count}")


async def test_a_terminating_gateway_with_calls_is_not_listed_as_idle(gateways: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    await expect(page.locator(".idle a")).to_have_text(["legacy (Ingress gateway)"])


async def test_a_route_fails_only_at_the_listener_whose_certificate_lacks_its_host(
    gateways: Node, page: Page
) -> None:
    other = certificate_for("other.example")
    certificate = {"Kind": "inline-certificate", "Name": "other"}
    listeners = [{"Name": "https", "Port": 443, "TLS": {"Certificates": [certificate]}}, {"Name": "http", "Port": 80}]
    await gateways.put(
        "/v1/config", certificate | {"Certificate": other.certificate, "PrivateKey": other.private_key}
    )
    await gateways.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
    await gateways.put("/v1/config", route("both", "both.example", rule("/", {"cart": 1}), listener=""))
    await page.goto("/ui/gateways/edge")
    for listener, state in (("https", "Failing"), ("http", "Working")):
        routes = page.get_by_role("region", name=f"Listener {listener}", exact=True).locator(".route")
        await expect(routes.filter(has_text="both.example").filter(has_text=state)).to_have_count(1)
