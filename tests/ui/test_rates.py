"""Rate, errors and latency in the services list and on the graph's edges."""

import pytest
from msgspec import to_builtins
from playwright.async_api import Locator, Page, expect

from node.observability.traffic.breakdown import Figures, ServiceBreakdown
from node.observability.traffic.uncounted import UncountedCaller
from tests.support.api.http_api import Node
from tests.ui import meshes
from tests.ui.site import backend_of, instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")


def row(page: Page, service: str) -> Locator:
    return page.locator(f'tr[data-key="{service}"]')


async def expect_cells(page: Page, service: str, *texts: str) -> None:
    """Wait for a service's health, rate, errors and latency."""
    await expect(row(page, service).locator("td:nth-child(-n+5)")).to_have_text(list(texts))


async def test_the_list_sums_each_services_callers_and_sorts_by_errors(shop: Node, page: Page) -> None:
    await page.goto("/ui/services")
    await expect_cells(page, "cart", "Healthy", "70.6", "0 %", "13 ms")
    await expect_cells(page, "payments", "Some calls failing", "5.9", "8.5 %", "320 ms")
    await expect_cells(page, "stock-db", "Healthy", "86.4", "TCP", "–")
    await expect_cells(page, "ledger", "Healthy", "5.4", "0 %", "22 ms")  # denied calls are not its errors
    await page.get_by_role("button", name="Errors").click()
    await expect(page.locator("tbody th").first).to_have_text("payments")


async def test_a_service_that_fails_because_of_its_upstream_is_not_healthy(empty: Node, page: Page) -> None:
    """The status names only the root cause."""
    await register(empty, [instance(name, 1) for name in ("web", "api", "db")])
    pairs = [meshes.pair("web", "api", 3.0, 9.0, errors=3.0), meshes.pair("api", "db", 3.0, 2.0, errors=3.0)]
    backend_of(empty).traffic = meshes.traffic(pairs)
    await page.goto("/ui/services")
    await expect_cells(page, "api", "Calls failing", "3", "100 %", "9 ms")
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("button", name="api, critical")).to_be_visible()
    await page.goto("/ui/services/api")
    await expect(page.locator(".summary")).to_contain_text("Calls failing")
    await expect(page.get_by_role("region", name="Needs attention")).to_contain_text("db-1 answered 500")
    backend_of(empty).traffic = meshes.traffic([meshes.pair("web", "api", 3.0, 9.0)])
    await expect(page.get_by_role("region", name="Needs attention")).to_be_hidden()


async def test_the_list_has_a_gateways_calls_and_does_not_show_envoy_as_idle(empty: Node, page: Page) -> None:
    await register(empty, [instance(name, 1) for name in ("edge", "api", "store")])
    sidecars = [meshes.sidecar("edge") | {"Kind": "api-gateway"}, meshes.sidecar("store") | {"ReportsCalls": False}]
    backend_of(empty).traffic = meshes.traffic([meshes.pair("edge", "api", 4.0, 9.0)], sidecars)
    await page.goto("/ui/services")
    await expect(row(page, "edge").get_by_role("cell")).to_contain_text(["4", "0 %", "9 ms"])
    await expect(row(page, "store")).to_contain_text("not reported")


async def test_edges_are_labelled_with_rate_latency_and_errors(shop: Node, page: Page) -> None:
    await page.goto("/ui/mesh")
    label = page.locator(".edge.warn .rate", has_text="320 ms")
    await expect(label.locator("tspan")).to_have_text(["5.9/s, 320 ms", "8.5 % errors"])
    await expect(label).to_be_visible()


async def test_a_large_graph_labels_only_the_edges_with_errors(empty: Node, page: Page) -> None:
    traffic = meshes.large(50)
    traffic["Pairs"].append(meshes.pair("orders-web", "billing-admin", 4.0, 9.0, errors=4.0))
    backend_of(empty).traffic = traffic
    await page.goto("/ui/mesh")
    await expect(page.locator(".edge .rate:visible tspan")).to_have_text(["4/s", "9 ms", "100 %", "errors"])


async def test_a_service_is_broken_down_and_its_uncounted_callers_are_named(empty: Node, page: Page) -> None:
    await register(empty, [instance("api", 1)])
    canary = Figures("v2", 4.0, 1.0, 0.0, 30.0, 90.0)
    pooled = Figures("api-1", 0.0, 0.0, 0.0, 4.0, 8.0, tcp_only=True)
    breakdown = ServiceBreakdown((canary,), (pooled,), uncounted=(UncountedCaller("old", "envoy", "it runs Envoy"),))
    await page.route("**/v1/mesh/breakdown/*", lambda route: route.fulfill(json=to_builtins(breakdown)))
    backend_of(empty).traffic = meshes.traffic(
        [meshes.pair("web", "api", 90, 9), meshes.pair("old", "api", 0.1, 800)]
    ) | {
        "Latencies": [{"Service": "api", "P50Ms": 2.0, "P99Ms": 11.0}],
        "KubernetesServices": [to_builtins(canary) | {"Name": "cart_shop"}],
    }
    await page.goto("/ui/services")
    await expect_cells(page, "api", "Healthy", "90.1", "0 %", "11 ms")
    await page.get_by_role("link", name="cart_shop").click()
    await expect(row(page, "v2").locator("td")).to_have_text(["4", "25 %", "0 %", "30 ms", "90 ms"])
    await expect(row(page, "api-1").locator("td")).to_have_text(["0", "0 %", "–", "4 ms", "8 ms"])
    await expect(page.get_by_role("region", name="Breakdown")).to_contain_text("old, because it runs Envoy")


async def test_a_rare_denied_caller_keeps_its_button_and_leaves_the_service_healthy(empty: Node, page: Page) -> None:
    await register(empty, [instance(name, 1) for name in ("web", "api", "cron")])
    backend_of(empty).traffic = meshes.traffic(
        [meshes.pair("web", "api", 3.0, 9.0), meshes.refused("cron", "api", 0)]
    )
    status = await empty.get("/v1/mesh/status")
    (denial,) = status["Troubles"]
    denial["Level"] = 0  # as when the calls used to succeed
    await page.route("**/v1/mesh/status*", lambda route: route.fulfill(json=status))
    await page.goto("/ui/services/api")
    button = page.get_by_role("button", name="Allow cron to call api")
    await expect(button).to_be_visible()
    await expect(page.locator(".summary")).to_have_text("1 of 1 instance healthy")
    await button.hover()
    await expect(button).to_have_css("background-color", "rgb(58, 85, 201)")
    await page.get_by_role("link", name="Show in the mesh").click()
    await expect(page.get_by_role("button", name="api, passing")).to_be_visible()


async def test_a_connection_pool_shows_its_connections_and_bytes(empty: Node, page: Page) -> None:
    await register(empty, [instance(name, 1) for name in ("api", "db")])
    pool = meshes.pair("api", "db", 0.0, 0.0) | {"Protocol": "tcp", "Active": 8, "TCPBytesPerSecond": 42_000}
    backend_of(empty).traffic = meshes.traffic([pool])
    await page.goto("/ui/services")
    await expect(row(page, "db")).to_contain_text("8 conns, 42.0 KB/s")
    await page.goto("/ui/mesh")
    await expect(page.locator(".edge .rate tspan")).to_have_text(["8 conns", "42.0 KB/s"])
