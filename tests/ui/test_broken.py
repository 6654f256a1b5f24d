"""Twenty ways to break a mesh of 60 services: the web UI and ``lictor status`` lead with the cause and the fix."""

import asyncio
import math
import re
from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, expect

from cli.main import main
from node.observability.diagnosis.rules import load
from tests.support.nodes.small_mesh import poll
from tests.support.promises import PATIENCE_S, Since
from tests.ui.broken import SERVICES, WAYS, Stage, Way, stage

pytestmark = pytest.mark.asyncio(loop_scope="module")
TOLD_S = 5.0
"""From when a cause is there. Sidecars and agents report it at once; the page asks every 2 s."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shown(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stage]:
    """The mesh, which is well."""
    # All nodes share one loop. If a busy machine stalls it, the warnings about that would outlast all later tests.
    with patch.multiple(load, LEADER_CHANGES_MAX=math.inf, STALLS_MAX=math.inf):
        async with stage(tmp_path_factory.mktemp("broken")) as made:
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def page(shown: Stage, browser: Browser) -> AsyncIterator[Page]:
    """The mesh's page, which no test leaves open: it would go on asking, and have all sidecars report."""
    assert not shown.spoilt, "an earlier test has left the mesh broken"
    page = await browser.new_page(base_url=shown.node.url)
    yield page
    await page.close()
    shown.spoilt = True
    await shown.recovers()
    shown.spoilt = False


async def status(shown: Stage, capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Type ``lictor status``; return what it says of the mesh."""
    capsys.readouterr()
    await asyncio.to_thread(main, ["status", "-http-addr", shown.node.url])
    return capsys.readouterr().out.splitlines()[2:]


async def test_a_healthy_mesh_shows_no_problems(shown: Stage, page: Page, capsys: pytest.CaptureFixture[str]) -> None:
    counts, *rest = await status(shown, capsys)
    assert f"3 servers, 2 client agents, {SERVICES} services" in counts
    assert rest == ["All is well."]
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("link", name="All is well")).to_be_visible()
    await expect(page.get_by_role("region", name="Needs attention")).to_be_hidden()


async def test_there_are_twenty_failure_scenarios() -> None:
    assert len({way.name for way in WAYS}) == 20


@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.name)
async def test_the_cause_comes_first(shown: Stage, page: Page, capsys: pytest.CaptureFixture[str], way: Way) -> None:
    faults: list[str] = []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda said: faults.append(said.text) if said.type == "error" else None)
    # What was under way when the quorum was lost is answered with a 500, as Consul's API does.
    await page.goto("/ui/mesh")
    await expect(page.get_by_role("link", name="All is well")).to_be_visible(timeout=PATIENCE_S * 1000)
    async with way.breaks(shown):
        since = Since()
        first = page.locator("[role=alert]:not([hidden]), .alerts li").first
        await expect(first).to_contain_text(way.cause, ignore_case=True, timeout=PATIENCE_S * 1000)
        since.took(way.begins_s + TOLD_S, f"{way.name} on the page")
        cure = re.compile(f"{re.escape(way.remedy)}|Allow web to call api", re.IGNORECASE)  # the latter is a button
        await expect(first).to_contain_text(cure)
        # If the caller's report arrives before the destination's, the cause is briefly in the caller's words.
        since = Since()
        lines = await poll(lambda: status(shown, capsys), lambda lines: way.cause.lower() in lines[1].lower())
        since.took(TOLD_S, f"{way.name} in the command")
        assert way.remedy.lower() in lines[2].lower()
    await expect(page.locator(".alerts li")).to_have_count(0, timeout=PATIENCE_S * 1000)
    assert [one for one in faults if not one.startswith("Failed to load resource")] == []
