"""An action belongs to its page and its token, and forms, long names and the keyboard work."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, expect

from raftstate.model.rows.acl import READ_ONLY_ID
from tests.support.api.acl import ROOT, token_with
from tests.support.api.http_api import Node
from tests.support.promises import eventually
from tests.support.traffic.canary import deploy
from tests.ui import meshes
from tests.ui.forms import click, control, submit
from tests.ui.guarded import call, follow_link, guarded_site, tab
from tests.ui.keys import put
from tests.ui.site import backend_of, instance, register

pytestmark = pytest.mark.asyncio(loop_scope="module")
EXACT = "/v1/connect/intentions/exact?source={}&destination={}"
SCROLLED_SIDEWAYS = """() => [document.documentElement, ...document.querySelectorAll("dialog[open]")]
    .filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.tagName)"""


@pytest_asyncio.fixture(loop_scope="module")
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with guarded_site(tmp_path / "guarded") as node:
        yield node


async def use_token(page: Page, secret: str) -> None:
    await page.locator("#side").get_by_role("button", name=re.compile("oken")).click()
    await control(page, "Secret ID").fill(secret)
    await control(page, "Secret ID").press("Enter")


async def test_a_late_response_neither_navigates_nor_discards_text(empty: Node, page: Page) -> None:
    held: list[Route] = []
    await page.route("**/v1/kv/slow?cas*", held.append)
    await page.goto("/ui/keys?new=")
    await control(page, "Key").fill("slow")
    await click(page, "Create")
    await eventually(lambda: held)
    await follow_link(page, "/ui/configuration?new=tcp-route")
    await control(page, "Name").fill("typed")
    await held[0].continue_()
    await expect(page.locator("#toasts")).to_contain_text("Key slow created")
    await expect(control(page, "Name")).to_have_value("typed")
    await click(page, "Cancel")
    await expect(page.get_by_role("dialog", name="Leave without saving?")).to_be_visible()


async def test_a_double_click_writes_once(browser: Browser, node: Node) -> None:
    made = await call(node, "PUT", "/v1/acl/token", {"Description": "robot"})
    async with tab(browser, node.url) as page:
        await page.goto(f"/ui/access?token={made['AccessorID']}")
        await expect(control(page, "Description")).to_have_value("robot")
        await page.get_by_role("button", name="Duplicate").dblclick()
        await expect(page.get_by_role("dialog", name="Token created")).to_be_visible()
    assert [row["Description"] for row in await call(node, "GET", "/v1/acl/tokens")].count("Copy of robot") == 1


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_forgotten_token_takes_its_secrets_along(browser: Browser, node: Node, is_edited: bool) -> None:
    made = await call(node, "PUT", "/v1/acl/token", {"Description": "robot"})
    async with tab(browser, node.url) as page:
        await page.goto(f"/ui/access?token={made['AccessorID']}")
        await click(page, "Show the secret")
        if is_edited:
            await control(page, "Description").fill("typed")
        await click(page, "Token in use")
        await click(page, "Forget the token")
        await expect(page.locator(".secret-field")).to_have_count(0)
        assert made["SecretID"] not in await page.content()


async def test_an_edit_continues_with_another_token(browser: Browser, node: Node) -> None:
    await put(node, "k", b"old")
    async with tab(browser, node.url) as page:
        await page.goto("/ui/keys?key=k")
        await expect(control(page, "Value")).to_have_value("old")
        await control(page, "Value").fill("first")
        await use_token(page, await token_with(backend_of(node), 'operator = "read"'))
        await expect(page.get_by_role("heading", name="Permission denied")).to_be_visible()
        await use_token(page, f"“{ROOT}” ")
        await expect(page.get_by_role("heading", name="Permission denied")).to_have_count(0)
        for text in ("first", "second"):
            await control(page, "Value").fill(text)
            await click(page, "Save")
            await expect(page.get_by_text("Key k saved")).to_be_visible()
            await click(page, "Close the message")
            changed_at = (await call(node, "GET", "/v1/kv/k"))[0]["ModifyIndex"]
            await expect(page.locator(".facts")).to_contain_text(f"Changed at index{changed_at:,}")
        await use_token(page, "a–b")
        await expect(page.get_by_role("dialog")).to_contain_text("A token cannot contain the character –.")


async def test_a_built_in_policy_offers_no_write(browser: Browser, node: Node) -> None:
    async with tab(browser, node.url) as page:
        await page.goto(f"/ui/access?policy={READ_ONLY_ID}")
        await expect(page.get_by_text("This policy is built in")).to_be_visible()
        await expect(page.get_by_role("button", name=re.compile("Save|Delete"))).to_have_count(0)


async def test_the_intention_editor_takes_what_it_offers(empty: Node, page: Page) -> None:
    await empty.put(EXACT.format("web", "api"), {"Action": "deny"})
    await empty.put(EXACT.format("cron", "*"), {"Action": "allow"})
    await empty.put(EXACT.format("api", "db"), {"Action": "allow"})
    await page.goto("/ui/services/api")
    await page.get_by_role("link", name="Edit its intentions").click()
    await expect(page.get_by_role("table", name="Intentions").get_by_role("link")).to_have_text(["cron", "web"])
    await page.keyboard.press("/")
    await expect(page.get_by_label("Search intentions")).to_be_focused()

    await click(page, "New intention")
    await control(page, "From").fill("web")
    await control(page, "To").fill("api")
    await click(page, "Create")
    await expect(page.locator("form > .problem")).to_contain_text("web → api exists already")
    await expect(page.get_by_role("button", name="Create")).to_be_focused()
    await click(page, "Cancel")
    await click(page, "Leave")

    await page.get_by_role("link", name="web").click()
    await expect(page.get_by_role("radio", name="Denied")).to_be_focused()
    await page.get_by_role("radio", name="By request").check()
    await page.get_by_label("Match type of permission 1").select_option("")
    await submit(page, "Save")
    assert (await empty.get(EXACT.format("web", "api")))["Permissions"][0]["HTTP"] == {"PathPrefix": "/"}


async def test_pasted_text_is_taken_as_it_is(empty: Node, page: Page) -> None:
    await page.goto("/ui/configuration?new")
    await control(page, "Entry").fill(json.dumps({"kind": "service-resolver", "name": "web"}))
    await submit(page, "Create")
    assert (await empty.get("/v1/config/service-resolver/web"))["Name"] == "web"

    await follow_link(page, "/ui/keys?new=/abs/")
    await control(page, "Key").fill("/abs/other")
    await control(page, "Value").fill('{"10":1.0,"2":[ ],"a":["{, \\""]}')
    await click(page, "Format JSON")
    formatted = '{\n  "10": 1.0,\n  "2": [],\n  "a": [\n    "{, \\""\n  ]\n}'
    await expect(control(page, "Value")).to_have_value(formatted)
    await click(page, "Create")
    await expect(page.get_by_text("Key /abs/other created")).to_be_visible()
    assert await empty.get("/v1/kv/?keys") == ["/abs/other"]


async def test_the_focus_stays_near_an_action(empty: Node, page: Page) -> None:
    await deploy(empty, "v1", "v2")
    await empty.put("/v1/canary/shop", {"To": "version=v2"})
    await page.goto("/ui/services/shop")
    await page.get_by_role("button", name="Pause").press("Enter")
    await expect(page.get_by_role("button", name="Resume")).to_be_focused()
    await page.get_by_role("button", name="Abort").press("Enter")
    await page.get_by_role("dialog").get_by_role("button", name="Abort").press("Enter")
    card = page.get_by_role("region", name="Canary")
    await expect(card).to_be_focused()
    await expect(card).to_contain_text("They are no longer updated.")


async def test_the_mesh_finds_an_idle_service_by_a_part_of_its_name(shop: Node, page: Page) -> None:
    await register(shop, [instance("newsletter", 1), instance("archive", 1)])
    await page.goto("/ui/mesh")
    await page.get_by_role("combobox", name="Find a service").press_sequentially("lett")
    await expect(page.locator(".idle a:visible")).to_have_text(["newsletter"])
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("complementary", name="Details")).to_contain_text("newsletter")


@pytest.mark.parametrize("width", [1360, 390])
async def test_names_of_128_characters_fit(empty: Node, page: Page, width: int) -> None:
    name = "long_name_" * 12 + "abcdef"
    await register(empty, [instance(name, 1)])
    await put(empty, name)
    await empty.put(EXACT.format(name, name), {"Action": "allow"})
    backend_of(empty).traffic = meshes.traffic([meshes.pair(name, name, 2.0)])
    await page.set_viewport_size({"width": width, "height": 800})
    for url, opener in (
        (f"/ui/services/{name}", "a.row"),
        ("/ui/intentions?q=", "a.row"),
        (f"/ui/keys?key={name}", "button:has-text('Delete')"),
        (f"/ui/keys?key={name}", "button:has-text('History')"),
    ):
        await page.goto(url)
        await expect(page.locator(".form:visible, a.row").first).to_be_visible()
        await page.locator(opener).first.click()
        await expect(page.get_by_role("button", name="Close", exact=True)).to_be_in_viewport(ratio=1)
        assert await page.evaluate(SCROLLED_SIDEWAYS) == [], url
    for url in (f"/ui/mesh?focus={name}&pick={name}", "/ui/nodes/client-1", "/ui/services"):
        await page.goto(url)
        await expect(page.locator("main :is(h2, a.row)", has_text=name).first).to_be_visible()
        assert await page.evaluate(SCROLLED_SIDEWAYS) == [], url
    assert await page.locator("tbody th").first.evaluate("cell => cell.clientWidth") > 150
