"""Regenerate the web UI screenshots in ``docs/images/``: ``python -m tests.ui.screenshots``."""

import asyncio
import base64
import sys
import tempfile
from pathlib import Path

from playwright.async_api import Page

from tests.ui.gateways import add_gateways
from tests.ui.site import chromium, launched, open_shop, site

IMAGES = Path(__file__).parents[2] / "docs" / "images"
PICTURES = {
    "ui-mesh": ("/ui/mesh", 690),
    "ui-service": ("/ui/services/catalog", 900),
    "ui-intentions": ("/ui/intentions", 700),
    "ui-configuration": ("/ui/configuration?kind=service-router&name=catalog", 660),
    "ui-gateway": ("/ui/gateways/edge", 1040),
}
"""Address and height by name."""
WIDTH = 1280
QUALITY = 88
SETTLE_MS = 1500


async def save(page: Page, name: str) -> None:
    """Write what the page shows as a WebP file, which Playwright's own screenshots cannot be."""
    session = await page.context.new_cdp_session(page)
    taken = await session.send("Page.captureScreenshot", {"format": "webp", "quality": QUALITY})
    path = IMAGES / f"{name}.webp"
    path.write_bytes(base64.b64decode(taken["data"]))
    print(f"{path}: {path.stat().st_size // 1024} KiB")


async def main(program: str) -> None:
    """Take each picture of the shop."""
    IMAGES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        async with site(Path(directory)) as node, launched(program) as browser:
            await open_shop(node)
            context = await browser.new_context(base_url=node.url, device_scale_factor=1.5, reduced_motion="reduce")
            page = await context.new_page()
            for name, (address, height) in PICTURES.items():
                if name == "ui-gateway":  # last, so that the other pictures have no gateways
                    await add_gateways(node)
                await page.set_viewport_size({"width": WIDTH, "height": height})
                await page.goto(address)
                await page.locator("#main .view > :not(.loading)").first.wait_for()
                await page.wait_for_timeout(SETTLE_MS)
                await save(page, name)
            await context.close()


if __name__ == "__main__":
    found = chromium()
    if found is None:
        sys.exit("chromium is not installed")
    asyncio.run(main(found))
