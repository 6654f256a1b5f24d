"""The history and the audit log in the web UI, from a real server."""

import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, Route, expect

from raftstate.model.rows.kv import AUDIT_LOG_KEY
from tests.support.api.http_api import Node
from tests.support.nodes.federation import federation
from tests.support.promises import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
MARKUP = "alice <img src=x>"


async def test_the_history_shows_who_changed_what(browser: Browser, tmp_path: Path) -> None:
    settings = {"dc1": "[audit_log]\nenabled = true"}
    async with federation(tmp_path, datacenters=1, acl=True, settings=settings) as fed:
        datacenter = fed["dc1"]
        leader = await datacenter.leader()
        await eventually(
            lambda: leader.level.current >= 3 and AUDIT_LOG_KEY in leader.backend.replica.machine.store.kv.rows
        )
        body = {"Description": MARKUP, "Policies": [{"Name": "global-management"}]}
        token = await datacenter.put("/v1/acl/token", body)
        secret, who = token["SecretID"], f"token {token['AccessorID']} ({MARKUP})"
        path = "/v1/connect/intentions/exact?source=web&destination=api"
        await datacenter.put(path, {"Action": "allow"})
        await datacenter.put(path, {"Action": "deny", "Description": "during the incident"}, token=secret)
        await datacenter.put("/v1/kv/app/password", b"hunter2", token=secret)

        url = f"http://{datacenter.config.node('server-1').http_endpoint}"
        async with await browser.new_context(base_url=url, reduced_motion="reduce") as context:
            await context.add_init_script(f"sessionStorage.setItem('lictor-token', '{secret}')")
            page = await context.new_page()
            changes = page.get_by_role("dialog", name="History").get_by_role("listitem")
            await page.goto("/ui/intentions?q=web")
            await page.get_by_role("table", name="Intentions").get_by_role("link", name="web").click()
            await page.get_by_role("button", name="History").click()
            await expect(changes).to_contain_text([f"Updated{MARKUP}", "Created"])
            await changes.first.locator("summary").click()
            await expect(changes.first).to_contain_text(f"by {who} from 127.0.0.1 via server-1")
            await expect(changes.first.locator("del")).to_have_text('Action: "allow"')
            await expect(changes.first.locator("ins")).to_contain_text(["deny", "during the incident"])
            await datacenter.put("/v1/snapshot", (await datacenter.request("GET", "/v1/snapshot")).body)
            await datacenter.request("DELETE", "/v1/kv/app/password", token="")
            events = datacenter.config.node("server-1").data_dir / "audit-log" / "audit.events.json"
            await eventually(lambda: "key/app/password" in events.read_text())
            await page.goto("/ui/keys?key=app/password")
            await page.get_by_role("button", name="History").click()
            await page.get_by_role("button", name="Audit log").click()
            records = page.get_by_role("dialog", name="Audit log").get_by_role("listitem")
            await expect(records).to_contain_text(["Denied", "SnapshotIndex", "hash:"])

            await datacenter.put("/v1/kv/app/password", MARKUP.encode())
            await datacenter.request("DELETE", "/v1/kv/app/?recurse")
            await page.goto("/ui/history")
            await page.get_by_role("main").locator("summary").first.click()
            await page.get_by_role("button", name="Undo this change").click()
            plan = page.get_by_role("group", name="Plan")
            await expect(plan).to_have_text("key/app/passwordCreate")
            await plan.locator("summary").click()
            await expect(plan).to_contain_text(MARKUP)
            await page.get_by_role("button", name="Undo", exact=True).click()
            await expect(page.get_by_role("main").get_by_role("listitem").first).to_contain_text("Created")
            assert await datacenter.get("/v1/kv/app/?keys") == ["app/password"]
            await page.get_by_label("Before").fill("2020-01-01T00:00")
            await expect(page.get_by_role("main")).to_contain_text("no change that matches")

            await datacenter.put("/v1/agent/service/register", {"Name": "api", "Check": {"TTL": "1h"}})
            await datacenter.put("/v1/agent/check/warn/service:api?note=slow")
            await page.goto("/ui/services/api")
            timeline = page.get_by_role("group", name="Timeline").get_by_role("listitem")
            await expect(timeline).to_contain_text(["slow", "Registered", "The intention web/api was created"])
            await page.set_viewport_size({"width": 360, "height": 740})
            sentence = timeline.first.locator(".sentence > span").first
            await expect(sentence).to_have_text("api on server-1 has a warning from a health check")
            assert await sentence.evaluate("(one) => one.scrollWidth <= one.parentElement.clientWidth")


async def test_bursts_are_folded_and_a_folder_is_restored(browser: Browser, tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        datacenter = fed["dc1"]
        await datacenter.leader()
        await datacenter.put("/v1/kv/app/password", b"hunter2")
        for number in range(60):
            await datacenter.put(f"/v1/kv/team-{number}/owner", b"x")
        for number in range(10):
            await datacenter.put(f"/v1/kv/app/{number}", b"x")
        await datacenter.put("/v1/kv/app/password", b"wrong")

        url = f"http://{datacenter.config.node('server-1').http_endpoint}"
        async with await browser.new_context(base_url=url, reduced_motion="reduce") as context:
            page = await context.new_page()
            lines = page.get_by_role("list", name="Changes").locator("> li")
            async with page.expect_response(re.compile("/v1/history")) as listing:
                await page.goto("/ui/history?kind=keys")
            assert "hunter2" not in await (await listing.value).text()
            await expect(lines).to_have_count(50)
            await expect(lines.first).to_contain_text("key/app/ in 11 writes")
            await page.get_by_role("link", name="Older").click()
            await expect(lines).to_have_count(12)
            await page.get_by_label("Search objects").fill("APP/pass")
            await expect(lines).to_have_count(2)
            await page.goto(page.url)
            await expect(lines).to_have_count(2)

            await page.goto("/ui/history?kind=keys")
            await lines.first.locator("summary").click()
            await page.get_by_role("button", name="Restore to before these changes").click()
            await expect(page.get_by_role("dialog")).to_contain_text("0 to create, 1 to update, 10 to delete")
            await page.get_by_role("button", name="Restore", exact=True).click()
            await expect(page.get_by_role("dialog")).to_have_count(0)
            assert [row["Value"] for row in await datacenter.get("/v1/kv/app/?recurse")] == ["aHVudGVyMg=="]

            await page.goto("/ui/keys?key=app/password")
            await page.get_by_role("button", name="History").click()
            await lines.nth(1).locator("summary").click()
            await page.get_by_role("button", name="Restore this version").click()
            await page.get_by_role("button", name="Restore", exact=True).click()
            await expect(page.get_by_role("dialog")).to_have_count(1)
            assert (await datacenter.request("GET", "/v1/kv/app/password?raw")).text == "wrong"


async def test_a_change_is_marked_on_the_charts(shop: Node, page: Page) -> None:
    async def respond(route: Route) -> None:
        change = {"Object": "service-router/cart", "Action": "updated"}
        await route.fulfill(json={"Entries": [{"Time": "2100-01-01T00:00:00Z", "Changes": [change]}]})

    await page.route(re.compile(r"/v1/history\?.*since="), respond)
    await page.goto("/ui/services/cart")
    charts = page.get_by_role("region", name="Last hour")
    await expect(charts.locator(".mark")).to_have_count(3)
    await charts.get_by_role("group").press("ArrowRight")
    await expect(charts.locator("header")).to_contain_text("service-router/cart updated")
