"""One browser per test file, and a site and a page per test, all on the file's event loop."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, ConsoleMessage, Page, expect

from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S
from tests.ui.site import chromium, launched, open_shop, site

expect.set_options(timeout=PATIENCE_S * 1000)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    """Chromium, as it is found on the PATH."""
    path = chromium()
    if path is None:
        pytest.skip("needs chromium")
    async with launched(path) as browser:
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """The site of a cluster in which nothing is registered."""
    monkeypatch.setattr(
        "node.observability.traffic.view.POLL_INTERVAL_S", 0.05
    )  # a test's new traffic is served without delay
    async with site(tmp_path) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def shop(empty: Node) -> Node:
    """The site of the example shop."""
    await open_shop(empty)
    return empty


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, empty: Node) -> AsyncIterator[Page]:
    """A browser tab on the site. Any script error in it fails the test."""
    faults: list[str] = []

    def note(message: ConsoleMessage) -> None:
        # What the API refuses shows here too, and is for the tests themselves to judge.
        if message.type != "error":
            return
        if message.text.startswith("Failed to load resource"):
            print(message.location["url"], message.text)
        else:
            faults.append(message.text)

    # Animations use CPU, and each click waits for them to end. Tests that make their own context keep them.
    context = await browser.new_context(
        base_url=empty.url, viewport={"width": 1360, "height": 900}, reduced_motion="reduce"
    )
    context.set_default_timeout(PATIENCE_S * 1000)
    page = await context.new_page()
    page.on("console", note)
    page.on("pageerror", lambda error: faults.append(str(error)))
    yield page
    await context.close()
    assert faults == []
