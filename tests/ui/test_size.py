"""A cluster of 5,000 services in the web UI."""

from collections.abc import Awaitable, Callable

import pytest
from playwright.async_api import Page, expect

from raftstate.model.rows.catalog import Node as CatalogNode
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.state.commands import CatalogRegister
from tests.support.api.http_api import Node
from tests.ui import meshes
from tests.ui.site import backend_of

pytestmark = pytest.mark.asyncio(loop_scope="module")

SERVICES = 5000
USABLE_S = 1.0


async def stopwatch(page: Page) -> Callable[[], Awaitable[float]]:
    """Return a function that tells the processor time of the page's thread, in seconds.

    A crowded machine does not change it.
    """
    session = await page.context.new_cdp_session(page)
    await session.send("Performance.enable", {"timeDomain": "threadTicks"})

    async def worked_s() -> float:
        metrics = (await session.send("Performance.getMetrics"))["metrics"]
        return float(next(one["value"] for one in metrics if one["name"] == "TaskDuration"))

    return worked_s


async def test_five_thousand_services_are_usable_within_a_second(empty: Node, page: Page) -> None:
    for n in range(SERVICES):
        node = CatalogNode(f"client-{n % 50}", address=f"10.0.1.{n % 50}")
        row = ServiceInstance(node.node, f"service-{n}-1", service=f"service-{n}", port=8000, tags=("v1",))
        (await empty.backend.apply(CatalogRegister(node, row))).unwrap()
    pairs = [meshes.pair(f"service-{n}", f"service-{(7 * n + 1) % SERVICES}", 2.0, 9.0) for n in range(SERVICES)]
    backend_of(empty).traffic = meshes.traffic(pairs)
    worked_s = await stopwatch(page)
    rows = page.get_by_role("table", name="Services").get_by_role("link")
    await page.goto("/ui/services")
    await expect(rows.first).to_have_text("service-0")
    await expect(page.get_by_role("row").nth(1)).to_contain_text("9 ms")
    loaded_s = await worked_s()
    await page.get_by_role("searchbox").fill("service-4999")
    await expect(rows).to_have_count(1)
    searched_s = await worked_s()
    print(f"loaded with {loaded_s:.2f} s of processor time, searched with {searched_s - loaded_s:.2f} s")
    assert searched_s < USABLE_S


async def test_the_mesh_of_five_thousand_services_is_drawn_within_a_second(empty: Node, page: Page) -> None:
    names = [f"shop-{n % 30}-{n}" for n in range(SERVICES)]
    pairs = [meshes.pair(names[n], names[(7 * n + 1) % SERVICES], 2.0) for n in range(SERVICES)]
    backend_of(empty).traffic = meshes.traffic(pairs)
    worked_s = await stopwatch(page)
    await page.goto("/ui/mesh")
    cards = page.get_by_role("group", name="Services and their calls").get_by_role("button")
    await expect(cards).to_have_count(30)  # all begin with "shop", so the second word tells them apart
    print(f"drawn with {await worked_s():.2f} s of processor time")
    assert await worked_s() < USABLE_S
    await cards.filter(has_text="shop-29").click()
    await page.get_by_role("button", name="Expand group").click()
    await expect(page.get_by_role("button", name="All services")).to_be_visible()
    assert await cards.count() <= 64
