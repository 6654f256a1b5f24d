"""A site with ACLs, and tabs on it, for the tests that go through a table of cases."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from playwright.async_api import Browser, Page

from node.backend.acl.access_control import AccessControl
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver
from tests.support.api.acl import ROOT, ask
from tests.support.api.http_api import Node, serving
from tests.support.promises import PATIENCE_S
from tests.ui.site import SiteBackend


@asynccontextmanager
async def guarded_site(directory: Path) -> AsyncIterator[Node]:
    """Like `tests.ui.site.site`, with ACLs. The node's own client sends the management token."""
    backend = SiteBackend()
    await backend.use_root()
    tokens = TokenResolver(backend, default_allow=False, management_secret=ROOT)
    access = AccessControl(tokens, AgentTokens(directory / "acl-tokens.json"))
    try:
        async with serving(directory, backend=backend, access=access, node="server-1", address="10.0.0.1") as node:
            node.http.headers["X-Consul-Token"] = ROOT
            yield node
    finally:
        await backend.close()


async def call(node: Node, method: str, path: str, body: Any = None) -> Any:
    """Return the JSON of a request that must succeed."""
    status, text, _ = await ask(node, method, path, ROOT, json=body)
    assert status == 200, text
    return json.loads(text)


@asynccontextmanager
async def tab(browser: Browser, url: str, token: str = ROOT) -> AsyncIterator[Page]:
    """A tab with a token. Any script error in it fails the test."""
    faults: list[str] = []
    viewport: Any = {"width": 1280, "height": 800}
    async with await browser.new_context(base_url=url, viewport=viewport, reduced_motion="reduce") as context:
        context.set_default_timeout(PATIENCE_S * 1000)
        await context.add_init_script(f"sessionStorage.setItem('lictor-token', '{token}')")
        page = await context.new_page()
        page.on("pageerror", lambda error: faults.append(str(error)))
        yield page
    assert faults == []


async def follow_link(page: Page, url: str) -> None:
    """Open a view as a link does, without loading the page again."""
    await page.evaluate("url => import('/ui/assets/app.js').then(({ go }) => void go(url))", url)
