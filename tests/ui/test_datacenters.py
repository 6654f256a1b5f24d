"""The web UI of a federation of whole nodes: the datacenter selector, and the links on the cluster page."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Page, expect

from tests.support.datacenters.status import record_calls
from tests.support.nodes.federation import Federation, federation
from tests.support.nodes.peering import clusters, export, generate_token, peer

pytestmark = pytest.mark.asyncio(loop_scope="module")
SETTINGS = {"dc2": 'primary_datacenter = "dc1"'}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    async with federation(tmp_path_factory.mktemp("datacenters"), datacenters=3, settings=SETTINGS) as made:
        for name, datacenter in made.datacenters.items():
            await datacenter.put("/v1/agent/service/register", {"Name": f"only-in-{name}", "Port": 80})
        yield made


def url(fed: Federation, path: str) -> str:
    return f"http://{fed['dc1'].config.node('server-1').http_endpoint}/ui/{path}"


async def test_a_cluster_without_links_shows_no_datacenters(page: Page) -> None:
    await page.goto("/ui/cluster")
    await expect(page.get_by_text("All servers are healthy")).to_be_visible()
    await expect(page.locator(".pulse")).to_have_text("All is well")
    await expect(page.get_by_text(re.compile("Datacenter")).filter(visible=True)).to_have_count(0)


async def test_every_page_and_write_uses_the_selected_datacenter(fed: Federation, page: Page) -> None:
    await page.goto(url(fed, "services"))
    await expect(page.get_by_role("link", name="only-in-dc1")).to_be_visible()
    await page.get_by_role("combobox", name="Datacenter").select_option("dc2")
    await expect(page.get_by_role("link", name="only-in-dc2")).to_have_attribute("href", re.compile(r"\?dc=dc2$"))
    await expect(page.get_by_role("link", name="only-in-dc1")).to_have_count(0)
    await expect(page).to_have_title("Services · dc2 · Lictor")
    await expect(page.get_by_role("combobox", name="Datacenter")).to_be_focused()

    requests: list[str] = []
    failures: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.on("response", lambda response: failures.append(response.url) if response.status > 404 else None)
    await page.get_by_role("link", name="only-in-dc2").click()
    await expect(page.get_by_role("table").get_by_text("server-1")).to_be_visible()
    for link in await page.get_by_role("navigation", name="Main").get_by_role("link").all():
        await link.click()
        await expect(page.locator("main > .view > :not(.loading)").filter(visible=True).first).to_be_visible()
        await expect(page.locator(".state.bad")).to_have_count(0)
        await expect(page.get_by_text("Datacenter dc2.")).to_be_visible()
        assert "dc=dc2" in page.url
    await expect(page.get_by_role("group", name="Timeline")).to_contain_text("The CA has a new root")
    assert failures == []
    assert [item for item in requests if "/v1/" in item and "dc=dc2" not in item] == []

    await page.get_by_role("navigation", name="Main").get_by_role("link", name="Keys").click()
    await page.get_by_role("link", name="New key").first.click()
    await page.get_by_role("textbox").first.fill("greeting")
    await page.get_by_role("button", name="Create").click()
    await expect(page).to_have_url(url(fed, "keys?key=greeting&dc=dc2"))
    assert [(await fed[name].request("GET", "/v1/kv/greeting")).status for name in ("dc1", "dc2")] == [404, 200]
    await page.get_by_role("link", name="Back to dc1").click()
    await expect(page).to_have_url(url(fed, "keys"))


async def test_the_links_and_an_unreachable_datacenter(fed: Federation, page: Page) -> None:
    await page.goto(url(fed, "cluster"))
    links = page.get_by_role("region", name="Datacenters")
    dc2 = links.get_by_role("listitem").filter(has=page.get_by_role("link", name="dc2"))
    await expect(dc2).to_contain_text(re.compile(r"Up, RTT [\d.]+ m?s.*Replicating from dc1, lag 0 s"))
    await fed.partition("dc3")
    try:
        await expect(links).to_contain_text("Down for")
        await expect(links).to_contain_text("lictor force-leave -wan dc3")
        await expect(page.locator(".pulse")).to_have_text("1 problem")
        await links.get_by_role("link", name="dc3").click()
        await expect(page.get_by_role("alert")).to_contain_text("Datacenter dc3 is unreachable.")
        await expect(page.locator(".pulse")).to_have_text("Unreachable")
    finally:
        await fed.heal()
    await expect(page.get_by_text("All servers are healthy")).to_be_visible()
    await expect(page.get_by_role("alert")).to_have_count(0)


async def test_an_unknown_datacenter_is_named_as_text(fed: Federation, page: Page) -> None:
    await page.goto(url(fed, "services?dc=<b>x"))
    await expect(page.get_by_role("alert")).to_contain_text("'<b>x': it is not federated with this one")
    await page.get_by_role("combobox", name="Datacenter").select_option("dc1")
    await expect(page.get_by_role("link", name="only-in-dc1")).to_be_visible()


@pytest.mark.parametrize(("query", "local"), [("", "dc1"), ("&dc=dc2", "dc2")])
async def test_editors_and_dialogs_say_where_a_write_applies(
    fed: Federation, page: Page, query: str, local: str
) -> None:
    await fed["dc2"].put("/v1/config", {"Kind": "service-defaults", "Name": "slow"})
    await page.goto(url(fed, f"configuration?new=acme-certificate{query}"))
    await expect(page.locator("form .scope")).to_have_text(f"Applies only in {local}.")
    await page.get_by_label("Kind", exact=True).select_option("service-defaults")
    await expect(page.locator("form .scope")).to_have_text("Applies in dc1 and dc2.")
    await expect(page.get_by_text("All pages and changes apply to it")).to_have_count(0)
    await page.goto(url(fed, f"configuration?{query}"))
    await page.get_by_role("link", name="slow").click()
    await page.get_by_role("button", name="Delete").click()
    await expect(page.get_by_role("dialog").get_by_role("heading")).to_have_text(
        "Delete the service-defaults entry slow?"
    )
    await expect(page.get_by_role("dialog")).to_contain_text("Applies in dc1 and dc2.")


async def test_a_new_entry_with_only_a_name_is_unsaved(fed: Federation, page: Page) -> None:
    await page.goto(url(fed, "configuration?new=acme-certificate"))
    await page.get_by_label("Name", exact=True).fill("shop")
    await page.get_by_role("navigation", name="Main").get_by_role("link", name="Keys").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Leave without saving?")


async def test_the_preview_names_the_datacenter_whose_calls_are_blocked(fed: Federation, page: Page) -> None:
    await fed["dc2"].put(
        "/v1/batch", [{"Intention": {"SourceName": "*", "DestinationName": "shop", "Action": "allow"}}]
    )
    await record_calls(fed, "dc1")
    await page.goto(url(fed, "intentions?dc=dc2"))
    await page.get_by_role("button", name="New intention").first.click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("From", exact=True).fill("web")
    await dialog.get_by_label("To", exact=True).fill("shop")
    await dialog.get_by_role("radio", name="Denied").check()
    await expect(dialog).to_contain_text("Blocks live callsweb → shop in dc1")
    await expect(dialog).to_contain_text("Applies in dc1 and dc2.")


async def test_the_cluster_page_shows_each_peering(page: Page, tmp_path: Path) -> None:
    async with clusters(tmp_path, dc1={}, eu={}) as made:
        await export(made["eu"], us=["<b>api</b>"])
        await generate_token(made["dc1"], "asia")
        await peer(made["dc1"], made["eu"], "us", "eu")
        await page.goto(url(made, "cluster"))
        peers = page.get_by_role("region", name="Peers")
        for text in ("Waiting for the token to be used", "Active, RTT", "Imported: <b>api</b>"):
            await expect(peers).to_contain_text(text)
        await made["eu"].request("DELETE", "/v1/peering/us")
        await expect(peers).to_contain_text("lictor peering delete -name eu")
        await page.goto("about:blank")
