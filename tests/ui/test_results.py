"""The web UI reports what the server has done, and a confirmation acts on exactly what it has named."""

import json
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
from tests.ui.keys import lock_holder, put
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
    await expect(page.locator(".toast.warn").first).to_contain_text("client-2")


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


async def test_allow_names_a_denial_in_another_spelling(empty: Node, page: Page) -> None:
    await empty.put(EXACT.format("Web", "api"), {"Action": "deny"})
    backend_of(empty).traffic = meshes.traffic([meshes.refused("web", "api", 1.0)])
    await page.goto("/ui/mesh")
    await click(page, "Allow web to call api")
    await expect(page.locator(".toast.bad")).to_contain_text("The intention Web → api denies these calls")
    assert len(await empty.get("/v1/connect/intentions")) == 1


async def test_a_denial_names_the_hosts_until_they_have_caught_up(empty: Node, page: Page) -> None:
    proxy = {"Node": "host-7", "ID": "api-1-sidecar-proxy", "Service": "api"}
    problem = {"State": "behind", "Message": "it is paused", "Datacenter": "", "Count": 2, "Proxies": [proxy]}
    report = {"Verdict": "not-enforced", "Enforced": 3, "Problems": [problem]}
    report["Index"] = 7
    await page.route("**/v1/connect/enforcement?*service=api*", lambda route: route.fulfill(json=report))
    await empty.put(EXACT.format("web", "api"), {"Action": "allow"})
    await page.goto("/ui/intentions?q=")
    await page.get_by_role("link", name="web").click()
    await click(page, "Delete")
    await click(page.get_by_role("dialog", name="Delete this intention?"), "Delete")
    await expect(page.locator(".toast.bad")).to_have_text(
        "web → api: stored, but not enforced everywhere. host-7 (api-1-sidecar-proxy), 1 more proxy: it is paused. "
        "Confirmed by 3 other proxies."
    )
    report |= {"Verdict": "enforced", "Enforced": 5, "Problems": []}
    await expect(page.locator("#toasts")).to_contain_text("web → api: enforced on 5 proxies")
    await expect(page.locator(".toast.bad")).to_have_count(0)


async def test_a_preview_has_the_rate_that_it_cuts_and_all_its_rows(empty: Node, page: Page) -> None:
    await empty.put(EXACT.format("*", "api"), {"Action": "allow"})
    partly_rejected = meshes.pair("web", "api", 2.6) | {"RefusalsPerSecond": 0.73, "Refusals": 9}
    backend_of(empty).traffic = meshes.traffic(
        [partly_rejected, *(meshes.pair(f"a{n}", "api", 1) for n in range(10))]
    )
    await page.goto("/ui/intentions?q=")
    await page.get_by_role("link", name="All services").click()
    await page.get_by_role("radio", name="Denied").check()
    preview = page.get_by_role("region", name="Effect on live calls")
    await expect(preview).to_contain_text("web → api2.6 calls/s")
    await preview.get_by_text("and 5 more").click()
    await expect(preview.locator("li:visible")).to_have_count(11)


async def test_a_deletion_says_what_it_ends(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", {"Kind": "api-gateway", "Name": "edge"})
    await page.goto("/ui/configuration?kind=api-gateway&name=edge")
    await expect(page.get_by_role("button", name="Save")).to_be_visible()
    await click(page, "Delete")
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("closes all its ports.*can undo this"))
    await put(empty, "tls", b"-----BEGIN PRIVATE KEY-----")
    await follow_link(page, "/ui/keys?key=tls")
    await expect(control(page, "Value")).not_to_have_value("")
    await click(page, "Delete")
    await expect(page.get_by_role("dialog")).to_contain_text("cannot be undone: a value with a private key")
    await put(empty, "app/leader", query=f"?acquire={await lock_holder(empty, 'holder')}")
    await follow_link(page, "/ui/keys?in=app/")
    await click(page, "Delete folder")
    await expect(page.get_by_role("dialog")).to_contain_text("An undo cannot bring back key/app/leader")


async def test_a_large_folder_is_undone_whole_and_a_skipped_key_is_named(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        datacenter = fed["dc1"]
        await datacenter.put("/v1/batch", [{"KV": {"Key": f"app/{number}"}} for number in range(1200)])
        session = await datacenter.put("/v1/session/create", {"Checks": []})
        await datacenter.put(f"/v1/kv/app/leader?acquire={session['ID']}", b"x")
        async with tab(browser, f"http://{datacenter.config.node('server-1').http_endpoint}", "") as page:
            await page.goto("/ui/keys?in=app/")
            await click(page, "Delete folder")
            await click(page.get_by_role("dialog"), "Delete")
            await expect(page.get_by_text("1,201 keys in app/ deleted")).to_be_visible()
            await follow_link(page, "/ui/history?kind=keys")
            await page.get_by_text("1,201 changes").click()
            await click(page, "Undo the whole write")
            await expect(page.get_by_role("dialog")).to_contain_text("1,200 to create")
            await click(page, "Undo")
            await expect(page.locator(".toast.warn")).to_contain_text("Undone, except for key/app/leader")
        assert len(await datacenter.get("/v1/kv/app/?keys")) == 1200


async def test_an_open_line_stays_open_and_a_plan_stays_current(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        datacenter = fed["dc1"]
        for number in range(4):
            await datacenter.put(f"/v1/kv/app/{number}", b"x")
        async with tab(browser, f"http://{datacenter.config.node('server-1').http_endpoint}", "") as page:
            await page.goto("/ui/history?kind=keys")
            await page.get_by_text("in 4 writes").click()
            await datacenter.put("/v1/kv/app/later", b"x")
            await expect(page.get_by_text("key/app/later")).to_be_visible()
            await click(page, "Restore to before these changes")
            await expect(page.get_by_role("dialog")).to_contain_text("4 to delete")
            await datacenter.request("DELETE", "/v1/kv/app/0")
            await expect(page.get_by_role("dialog")).to_contain_text(re.compile("plan has changed.*3 to delete"))


async def test_an_instance_in_maintenance_is_not_failing(empty: Node, page: Page) -> None:
    for number in (1, 2):
        await empty.put("/v1/agent/service/register", {"Name": "api", "ID": f"api-{number}"})
    await empty.put("/v1/agent/service/maintenance/api-1?enable=true")
    await page.goto("/ui/services")
    await expect(page.get_by_role("row", name=re.compile("^api"))).to_contain_text("1 of 2 in maintenance")
    await expect(page.get_by_role("button", name="Failing")).to_have_text("Failing 0")


async def test_an_entry_with_a_rule_for_an_instance_checks_that_it_can_match(empty: Node, page: Page) -> None:
    sources = [{"name": "web:web-1", "action": "deny"}, {"name": "job:job-1", "action": "allow"}]
    await page.goto("/ui/configuration?new")
    await control(page, "Entry").fill(json.dumps({"Kind": "service-intentions", "Name": "db", "sources": sources}))
    async with page.expect_request("**/v1/connect/enforcement?*") as asked:
        await click(page, "Create")
    assert re.findall("instance=([^&]*)", (await asked.value).url) == ["web%3Aweb-1"]


async def test_a_preview_counts_rejected_calls_only_if_the_rule_allows_them_all(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    await empty.put(EXACT.format("web", "api"), {"Action": "deny"})
    backend_of(empty).traffic = meshes.traffic([meshes.refused("web", "api", 2.5)])
    await page.goto("/ui/intentions?q=")
    await page.get_by_role("link", name="web", exact=True).click()
    await page.get_by_role("radio", name="Allowed").check()
    preview = page.get_by_role("region", name="Effect on live calls")
    await expect(preview).to_contain_text("web → api2.5 rejected attempts/s")
    await page.get_by_role("radio", name="By request").check()
    await page.get_by_label("Path of permission 1").fill("/public/")
    await expect(preview).to_contain_text("web → apionly the calls that the rule matches")
