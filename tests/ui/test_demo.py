"""A new user's first minutes: ``lictor demo -keep``, then the web UI at the address that it prints."""

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="module")

LICTOR = [sys.executable, "-P", "-m", "cli"]


async def run(*command: str) -> str:
    """Run a command and return what it printed."""
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def test_the_demo_shows_a_denied_caller_and_lets_the_user_allow_it(browser: Browser, tmp_path: Path) -> None:
    printed = await run(*LICTOR, "demo", "-keep", "-dir", str(tmp_path / "demo"))
    try:
        address = printed.splitlines()[-1].strip()
        context = await browser.new_context()
        context.set_default_timeout(PATIENCE_S * 1000)
        page = await context.new_page()
        await page.goto(address)
        needs = page.get_by_role("region", name="Needs attention")
        await expect(needs).to_contain_text(
            "calls from echo-guest to echo-server are denied: no intention allows them"
        )
        await needs.get_by_role("button", name="Allow echo-guest to call echo-server").click()
        await expect(needs).not_to_contain_text("echo-guest")
        graph = page.get_by_role("group", name="Services and their calls")
        await expect(graph.get_by_role("button", name=re.compile("^echo-client,"))).to_contain_text("makes")
        await context.close()
    finally:  # as the demo says
        await run(*shlex.split(next(line for line in printed.splitlines() if line.startswith("   kill "))))
        await run(*LICTOR, "cluster", "down", "-remove", "-dir", str(tmp_path / "demo" / "cluster"))
