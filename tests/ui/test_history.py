"""The history and the audit log in the web UI, from a real server."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from node.observability.audit_log.actors import KEY
from tests.support.federation import federation
from tests.support.rpc import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
MARKUP = "alice <img src=x>"


async def test_the_history_shows_who_changed_what(browser: Browser, tmp_path: Path) -> None:
    settings = {"dc1": "[audit_log]\nenabled = true"}
    async with federation(tmp_path, datacenters=1, acl=True, settings=settings) as fed:
        datacenter = fed["dc1"]
        leader = await datacenter.leader()
        await eventually(lambda: leader.level.current >= 3 and KEY in leader.backend.replica.machine.store.kv.rows)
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
            await expect(changes).to_contain_text([f"by {who} from 127.0.0.1 via server-1", "Created"])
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
            await page.get_by_role("button", name="Undo write").first.click()
            await expect(page.get_by_role("group", name="Plan")).to_contain_text(MARKUP)
            await page.get_by_role("button", name="Undo", exact=True).click()
            await expect(page.get_by_role("main").get_by_role("listitem").first).to_contain_text("Created")
            assert await datacenter.get("/v1/kv/app/?keys") == ["app/password"]
            await page.get_by_label("Before").fill("2020-01-01T00:00")
            await page.get_by_role("button", name="Filter").click()
            await expect(page.get_by_role("main")).to_contain_text("no change that matches")

            await datacenter.put("/v1/agent/service/register", {"Name": "api", "Check": {"TTL": "1h"}})
            await datacenter.put("/v1/agent/check/warn/service:api?note=slow")
            await page.goto("/ui/services/api")
            timeline = page.get_by_role("group", name="Timeline").get_by_role("listitem")
            await expect(timeline).to_contain_text(["slow", "Registered", "intention/web/api"])
