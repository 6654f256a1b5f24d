"""The web UI reports what the server has done, and a confirmation acts on exactly what it has named."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.api.http_api import Node
from tests.support.nodes.federation import federation
from tests.support.traffic.canary import deploy
from tests.ui import meshes
from tests.ui.forms import click, control
from tests.ui.guarded import call, follow_link, tab
from tests.ui.keys import put
from tests.ui.site import backend_of, check, instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")
EXACT = "/v1/connect/intentions/exact?source={}&destination={}"


async def test_a_dead_host_is_named_on_the_page_and_after_a_denial(empty: Node, page: Page) -> None:
    dead = {"CheckID": "serfHealth", "Name": "Agent", "Status": "critical", "Output": "no heartbeat"}
    proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "api", "DestinationServiceID": "api-1"}}
    await register(
        empty, [instance("api", 2), instance("api-sidecar-proxy", 2, Checks=[dead], **proxy), instance("api", 1, 2)]
    )
    backend_of(empty).traffic = meshes.traffic([], [meshes.sidecar("api", "client-2")])
    await page.goto("/ui/services/api")
    await expect(page.get_by_role("region", name="Needs attention")).to_contain_text("the agent on client-2")
    await expect(page.get_by_role("row", name=re.compile("^api-1"))).to_contain_text("unknown")
    await follow_link(page, "/ui/intentions")
    await click(page, "New intention")
    await control(page, "From").fill("web")
    await control(page, "To").fill("api")
    await page.get_by_role("radio", name="Denied").check()
    await click(page, "Create")
    await expect(page.locator(".toast.warn")).to_contain_text("client-2")


async def test_a_rule_is_shown_with_its_conditions(empty: Node, page: Page) -> None:
    await register(empty, [instance("db", 1)])
    await empty.put(EXACT.format("web", "db"), {"Action": "allow"})
    await empty.put(EXACT.format("web", "db-1"), {"Action": "deny"})
    await empty.put(EXACT.format("cron", "api"), {"Action": "allow", "JWT": {"Providers": [{"Name": "login"}]}})
    backend_of(empty).traffic = meshes.traffic([], [meshes.sidecar("db") | {"Intentions": "audit"}])
    await page.goto("/ui/services/db")
    rules = page.locator(".card", has_text="Who may call it")
    await expect(rules.get_by_role("listitem")).to_have_text(["web to the instance db-1Denied", "webAllowed"])
    await expect(rules).to_contain_text("Denials are not enforced: db is in audit mode.")
    await follow_link(page, "/ui/intentions")
    await expect(page.get_by_role("button", name=re.compile("^web → db.*not enforced"))).to_have_text("audit")
    await page.get_by_role("button", name="cron → api: allowed with a JWT from login").click()
    await page.get_by_role("radio", name="Denied").check()
    await page.get_by_role("button", name="Save").press("Enter")
    await expect(page.locator(".telling")).to_contain_text("cron → api: denied")


async def test_a_confirmation_promotes_only_the_rollout_that_it_names(empty: Node, page: Page) -> None:
    await deploy(empty, "v1", "v2", "v3")
    await empty.put("/v1/canary/shop", {"To": "version=v2"})
    await page.goto("/ui/services/shop")
    await click(page, "Promote")
    await call(empty, "POST", "/v1/canary/shop", {"Action": "abort"})
    await empty.put("/v1/canary/shop", {"To": "version=v3"})
    await expect(page.locator(".canary h2")).to_contain_text("version=v3")
    await click(page.get_by_role("dialog", name="Promote version=v2?"), "Promote")
    await expect(page.locator(".toast.bad")).to_contain_text("replaced by one to version=v3")
    assert (await empty.get("/v1/canary/shop"))["State"] != "promoted"


async def test_a_deletion_covers_only_the_keys_and_the_version_that_it_names(empty: Node, page: Page) -> None:
    await put(empty, "app/a")
    await page.goto("/ui/keys?key=app/a")
    await expect(control(page, "Value")).to_have_value("x")
    await click(page, "Delete")
    await put(empty, "app/a", b"newer")
    await click(page.get_by_role("dialog"), "Delete")
    await expect(page.locator(".toast.bad")).to_contain_text("someone else has changed it")
    await follow_link(page, "/ui/keys?in=app/")
    await click(page, "Delete folder")
    await expect(page.get_by_role("dialog")).to_contain_text("1 key in it")
    await put(empty, "app/later")
    await click(page.get_by_role("dialog"), "Delete")
    await expect(page.get_by_text("1 key in app/ deleted")).to_be_visible()
    assert await empty.get("/v1/kv/?keys") == ["app/later"]


async def test_restoring_a_burst_leaves_other_keys_alone(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        datacenter = fed["dc1"]
        for key in (*(f"r{number}" for number in range(70)), "team/db"):
            await datacenter.put(f"/v1/kv/{key}", b"x")
        async with tab(browser, f"http://{datacenter.config.node('server-1').http_endpoint}", "") as page:
            await page.goto("/ui/history?kind=keys")
            await page.get_by_text("in 70 writes").click()
            await click(page, "Restore to before these changes")
            await expect(page.get_by_role("dialog")).to_contain_text("0 to create, 0 to update, 70 to delete")
            await click(page, "Restore")
            await expect(page.locator("#toasts")).to_have_text("Restored")
        assert await datacenter.get("/v1/kv/?keys") == ["team/db"]


async def test_a_leading_slash_is_dropped_but_a_stored_one_is_usable(empty: Node, page: Page) -> None:
    await put(empty, "/stored")
    await page.goto("/ui/keys?new=")
    await control(page, "Key").fill("_lictor/x")
    await click(page, "Create")
    await expect(page.locator("form")).to_contain_text("are reserved for Lictor")
    await control(page, "Key").fill("/lead")
    await click(page, "Create")
    await expect(page.get_by_text("Key lead created")).to_be_visible()
    await follow_link(page, "/ui/keys?in=/")
    await page.get_by_role("link", name="stored").click()
    await expect(control(page, "Value")).to_have_value("x")
    await click(page, "Delete")
    await click(page.get_by_role("dialog"), "Delete")
    await expect(page.get_by_text("This folder is empty")).to_be_visible()
    assert await empty.get("/v1/kv/?keys") == ["lead"]


async def test_only_maintenance_mode_is_shown_as_maintenance(empty: Node, page: Page) -> None:
    await register(empty, [instance("maintenance-page", 1, Checks=[check("up", service="maintenance-page-1")])])
    await page.goto("/ui/services/maintenance-page")
    await expect(page.get_by_role("row", name=re.compile("^maintenance-page-1"))).to_contain_text("Healthy")
