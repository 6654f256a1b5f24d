"""Every editor keeps what was typed, however the user leaves it, and writes nothing if nothing was typed."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

from tests.support.api.http_api import Node
from tests.ui.forms import click, control
from tests.ui.guarded import call, follow_link, guarded_site, tab

pytestmark = pytest.mark.asyncio(loop_scope="module")

TYPED = "typed"
ENTRY = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
PAIR = {"SourceName": "web", "DestinationName": "api", "Action": "allow"}


class Editor(NamedTuple):
    """``{id}`` stands for the ID of the stored object."""

    url: str
    label: str
    """Of the input that is typed into."""
    create: tuple[str, str, Any] | None = None
    path: str = ""
    """Of the stored object in the API."""
    opener: str = ""
    """What to click on, if the editor is a dialog."""
    text: str = TYPED


EDITORS = {
    "new key": Editor("/ui/keys?new=", "Key"),
    "new policy": Editor("/ui/access?policy=", "Rules"),
    "new role": Editor("/ui/access?role=", "Policies"),
    "new token": Editor("/ui/access?token=", "Description"),
    "new entry": Editor("/ui/configuration?new=tcp-route", "Name"),
    "new intention": Editor("/ui/intentions", "From", opener="text=New intention"),
    "key": Editor("/ui/keys?key=k", "Value", ("PUT", "/v1/kv/k", 1), "/v1/kv/k"),
    "policy": Editor(
        "/ui/access?policy={id}", "Description", ("PUT", "/v1/acl/policy", {"Name": "pay/kv"}), "/v1/acl/policy/{id}"
    ),
    "role": Editor(
        "/ui/access?role={id}", "Description", ("PUT", "/v1/acl/role", {"Name": "r"}), "/v1/acl/role/{id}"
    ),
    "token": Editor("/ui/access?token={id}", "Description", ("PUT", "/v1/acl/token", {}), "/v1/acl/token/{id}"),
    "entry": Editor(
        "/ui/configuration?kind=service-defaults&name=web",
        "Entry",
        ("PUT", "/v1/config", ENTRY),
        "/v1/config/service-defaults/web",
        text=f'{{"Kind": "service-defaults", "Name": "web", "Meta": {{"a": "{TYPED}"}}}}',
    ),
    "intention": Editor(
        "/ui/intentions",
        "Description",
        ("POST", "/v1/connect/intentions", PAIR),
        "/v1/connect/intentions/{id}",
        opener="[aria-label^='web → api: allowed']",
    ),
}
LISTS = {"key": "/v1/kv/k?raw", "entry": "/v1/config/service-defaults", "intention": "/v1/connect/intentions"}
LISTS |= {"policy": "/v1/acl/policies", "role": "/v1/acl/roles", "token": "/v1/acl/tokens"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    async with guarded_site(tmp_path_factory.mktemp("editors")) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, node: Node) -> AsyncIterator[Page]:
    async with tab(browser, node.url) as page:
        # A second datacenter, for the selector.
        await page.route("**/v1/catalog/datacenters", lambda route: route.fulfill(json=["dc1", "dc2"]))
        await page.goto("/ui/sessions")
        yield page


async def store(node: Node, editor: Editor) -> Editor:
    """Create the editor's object, if it has one."""
    made = await call(node, *editor.create) if editor.create else None
    id = made.get("AccessorID") or made["ID"] if isinstance(made, dict) else ""
    return editor._replace(url=editor.url.format(id=id), path=editor.path.format(id=id))


async def open_editor(page: Page, editor: Editor) -> Locator:
    await follow_link(page, editor.url)
    if editor.opener:
        await page.locator(editor.opener).click()
    return control(page, editor.label).and_(page.locator("input, textarea"))


async def stay(page: Page) -> None:
    asked = page.get_by_role("dialog", name="Leave without saving?")
    await click(asked, "Cancel")
    await expect(asked).to_have_count(0)


async def refuse_unloading(page: Page, script: str) -> None:
    async with page.expect_event("dialog") as asked:
        running = asyncio.ensure_future(page.evaluate(script))
    assert (await asked.value).type == "beforeunload"
    await (await asked.value).dismiss()
    await running


async def by_link(page: Page) -> None:
    await page.get_by_role("link", name="Nodes", include_hidden=True).dispatch_event("click")
    await stay(page)


async def by_back(page: Page) -> None:
    await page.evaluate("history.back()")
    await stay(page)


async def by_reload(page: Page) -> None:
    await refuse_unloading(page, "location.reload()")


async def by_datacenter(page: Page) -> None:
    choose = "Object.assign(document.querySelector('.datacenter select'), { value: 'dc2' })"
    await refuse_unloading(page, f"{choose}.dispatchEvent(new Event('change'))")


async def by_skip_link(page: Page) -> None:
    await page.locator(".skip").dispatch_event("click")


async def by_escape(page: Page) -> None:
    for _ in range(3):  # a browser lets a page refuse only the first
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog", name="Leave without saving?")).to_be_visible()
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog")).to_have_count(1)


async def by_close_button(page: Page) -> None:
    await click(page.get_by_role("dialog"), "Close")
    await stay(page)


async def by_backdrop(page: Page) -> None:
    await page.mouse.click(400, 400)
    await stay(page)


async def by_selecting_text(page: Page) -> None:
    await control(page, "Ports").hover()
    await page.mouse.down()
    await page.mouse.move(400, 400)
    await page.mouse.up()
    await expect(page.get_by_role("dialog")).to_have_count(1)


Way = Callable[[Page], Awaitable[None]]
WAYS: list[Way] = [by_link, by_back, by_reload, by_datacenter, by_skip_link]
WAYS_OF_DIALOGS: list[Way] = [by_escape, by_close_button, by_backdrop, by_selecting_text]


@pytest.mark.parametrize("name", EDITORS)
async def test_no_way_of_leaving_loses_what_was_typed(node: Node, page: Page, name: str) -> None:
    editor = await store(node, EDITORS[name])
    field = await open_editor(page, editor)
    await field.click()
    await field.fill(editor.text)
    url = page.url
    page.on("dialog", lambda _: None)  # or Playwright would answer them
    for way in WAYS + (WAYS_OF_DIALOGS if editor.opener else []):
        await way(page)
        await expect(field, way.__name__).to_have_value(editor.text)
        await expect(page, way.__name__).to_have_url(url)
    await page.evaluate("history.back()")
    await click(page.get_by_role("dialog", name="Leave without saving?"), "Leave")
    await expect(page.get_by_role("heading", name="No sessions")).to_be_visible()
    if editor.path:
        await call(node, "DELETE", editor.path)


@pytest.mark.parametrize("name", LISTS)
async def test_an_unchanged_object_is_not_written_and_a_deleted_one_is_kept(
    node: Node, page: Page, name: str
) -> None:
    editor = await store(node, EDITORS[name])
    before = await call(node, "GET", editor.path)
    await open_editor(page, editor)
    await click(page, "Save")
    await expect(page.locator("#toasts")).to_contain_text("nothing has changed")
    assert await call(node, "GET", editor.path) == before

    await page.get_by_role("link", name="Sessions").click()  # nothing asks
    await expect(page.get_by_role("heading", name="No sessions")).to_be_visible()
    field = await open_editor(page, editor)
    await field.fill(editor.text)
    await call(node, "DELETE", editor.path)
    if editor.opener:
        await click(page, "Save")
    await expect(page.get_by_text("Someone else has deleted this")).to_be_visible()
    await call(node, "PUT", "/v1/acl/policy", {"Name": f"other-than-{name}"})
    await by_link(page)
    await expect(field).to_have_value(editor.text)
    async with page.expect_response(
        lambda response: response.request.method != "GET" and "/check" not in response.url
    ):
        await click(page, "Save")
    await expect(
        page.locator("#toasts > :nth-child(2), #toasts > :not(:has-text('nothing')), .secret").first
    ).to_be_visible()
    async with node.http.get(node.url + LISTS[name]) as stored:
        assert TYPED in await stored.text()


@pytest.mark.parametrize("name", ["policy", "role", "token", "intention"])
async def test_a_description_keeps_its_line_breaks(node: Node, page: Page, name: str) -> None:
    editor = EDITORS[name]
    assert editor.create is not None
    method, path, body = editor.create
    body = body | {"Description": "first\nsecond"} | ({"Name": "lines"} if "Name" in body else {})
    if name == "intention":
        await call(node, "DELETE", "/v1/config/service-intentions/api")
    editor = await store(node, editor._replace(create=(method, path, body)))
    field = await open_editor(page, editor)
    await expect(field).to_have_value("first\nsecond")
    await field.press("Control+End")
    await field.press("!")
    await click(page, "Save")
    await expect(page.locator("#toasts > *").first).to_be_visible()
    assert (await call(node, "GET", editor.path))["Description"] == "first\nsecond!"
    await call(node, "DELETE", editor.path)


async def test_saving_a_deleted_token_does_not_log_out(node: Node, page: Page) -> None:
    editor = await store(node, EDITORS["token"])
    await page.route("**/v1/acl/tokens?*", lambda _: None)  # the page does not learn of the deletion
    field = await open_editor(page, editor)
    await field.fill(TYPED)
    await call(node, "DELETE", editor.path)
    await click(page, "Save")
    await expect(page.get_by_role("main")).to_contain_text("This token has expired or was deleted.")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert await page.evaluate("sessionStorage.getItem('lictor-token')")


async def test_an_entry_is_stored_as_it_was_written(node: Node, page: Page) -> None:
    large = 12345678901234567891
    await call(node, "PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"id": large}})
    field = await open_editor(page, Editor("/ui/configuration?kind=proxy-defaults&name=global", "Entry"))
    await expect(field).not_to_have_value("")
    await field.fill((await field.input_value()).replace('"id"', f'"low": -{large // 2}, "id"'))
    await click(page, "Save")
    await expect(page.locator("#toasts")).to_contain_text("global saved")
    assert (await call(node, "GET", "/v1/config/proxy-defaults/global"))["Config"] == {
        "id": large,
        "low": -(large // 2),
    }

    field = await open_editor(page, Editor("/ui/configuration?new", "Entry"))
    await control(page, "Name").fill("billing")
    await field.fill('{\n"Kind": "service-defaults",\n"Protocol": http,\n"Name": "example",\n"Meta": {\n}\n}')
    await expect(page.get_by_role("region", name="Validation")).to_contain_text("Line 3")
    await field.fill('{"Kind": "service-defaults", "Name": "example"}')
    await click(page, "Create")
    await expect(page.get_by_text("The name above is billing, but the JSON has example.")).to_be_visible()
    await control(page, "Kind").select_option("service-router")
    await click(page.get_by_role("dialog"), "Cancel")
    await expect(control(page, "Kind")).to_have_value("service-defaults")
    assert "example" in await field.input_value()
