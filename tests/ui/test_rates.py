"""Rate, errors and latency in the services list and on the graph's edges."""

from __future__ import annotations

import pytest
from playwright.async_api import Locator, Page, expect

from tests.support.http_api import Node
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
