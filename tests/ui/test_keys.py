"""Keys in the web UI: folders, search, editing and binary values."""

import base64
import re
from typing import Any
from urllib.parse import quote

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node
from tests.ui.keys import lock_holder, put

pytestmark = pytest.mark.asyncio(loop_scope="module")

MARKUP = "<img src=x onerror=alert(1)>"


async def value(node: Node, key: str) -> bytes:
    """Return a key's value."""
    row = (await node.get(f"/v1/kv/{quote(key, safe='')}"))[0]
    return base64.b64decode(row["Value"] or "")


def row(page: Page, name: str) -> Any:
    """Return the link of a key or folder in the list."""
    return page.get_by_role("table", name="Keys").get_by_role("link", name=name, exact=True)


async def test_folders_list_their_keys_and_search_includes_subfolders(empty: Node, page: Page) -> None:
    for key in ("app/web/timeout", "app/web/color", "app/api/timeout", "top", f"app/{MARKUP}"):
        await put(empty, key)
    await page.goto("/ui/keys")
    await expect(row(page, "top")).to_be_visible()
    await row(page, "app").click()
    await expect(row(page, MARKUP)).to_be_visible()
    await page.get_by_role("searchbox").fill("time")
    await expect(page.get_by_role("table", name="Keys").get_by_role("link")).to_have_text(
        ["api/timeout", "web/timeout"]
    )
    await page.get_by_role("searchbox").fill("")
    await row(page, "web").click()
    await expect(page.get_by_role("navigation", name="Breadcrumb")).to_have_text("All keysappweb")
    await put(empty, "app/web/new")
    await expect(row(page, "new")).to_be_visible()


async def test_editing_a_value_does_not_overwrite_a_concurrent_change(empty: Node, page: Page) -> None:
    await put(empty, "app/limit", b"10", "?flags=18446744073709551615")
    await page.goto("/ui/keys?key=app/limit")
    field = page.get_by_label("Value", exact=True)
    await expect(field).to_have_value("10")
    await put(empty, "app/limit", b"20", "?flags=18446744073709551615")
    await expect(field).to_have_value("20")  # nothing was typed yet
    await field.fill("30")
    await put(empty, "app/limit", b"25", "?flags=18446744073709551615")
    told = page.get_by_role("status").filter(has_text="Someone else has changed this key since you started editing.")
    await expect(told).to_be_visible()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Someone else has changed this key.")).to_be_visible()
    assert await value(empty, "app/limit") == b"25"
    await told.get_by_role("button", name="Keep my version").click()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Key app/limit saved")).to_be_visible()
    await expect(told).to_be_hidden()
    assert await value(empty, "app/limit") == b"30"
    assert (await empty.get("/v1/kv/app/limit"))[0]["Flags"] == 2**64 - 1


@pytest.mark.parametrize("given", [b"a\r\nb\r\n", b"\xef\xbb\xbfa", bytes(range(256)), b"a\rb"], ids=repr)
async def test_a_value_that_a_text_field_would_alter_is_saved_unchanged(
    empty: Node, page: Page, given: bytes
) -> None:
    await put(empty, "k", given)
    await page.goto("/ui/keys?key=k")
    await expect(page.get_by_label("Value", exact=True)).not_to_have_value("")
    await page.get_by_label("Flags").fill("7")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Key k saved")).to_be_visible()
    assert await value(empty, "k") == given
    assert (await empty.get("/v1/kv/k"))[0]["Flags"] == 7


async def test_errors_are_shown_before_submitting(empty: Node, page: Page) -> None:
    await put(empty, "taken", b"old")
    await page.goto("/ui/keys?new=app/")
    name, create = page.get_by_label("Key", exact=True), page.get_by_role("button", name="Create")
    await expect(name).to_have_value("app/")
    await create.click()
    await expect(page.get_by_text("A key cannot end with a slash.")).to_be_visible()
    await name.fill("taken")
    await page.get_by_role("button", name="Base64").click()
    await page.get_by_label("Value", exact=True).fill("not base64!")
    await create.click()
    await expect(page.get_by_text("This is not valid base64.")).to_be_visible()
    await page.get_by_label("Value", exact=True).fill("AAEC")
    await create.click()
    await expect(page.get_by_text("A key with this name already exists.")).to_be_visible()
    assert await value(empty, "taken") == b"old"
    await name.fill("a/../b")
    await create.click()
    await expect(page.get_by_role("heading", name="b", exact=True)).to_be_visible()
    assert await value(empty, "a/../b") == b"\0\1\2"


async def test_a_lock_is_shown_with_its_holder(empty: Node, page: Page) -> None:
    session = await lock_holder(empty, "leader election")
    await put(empty, "locks/leader", b"n1", f"?acquire={session}")
    await page.goto("/ui/keys")
    await expect(page.get_by_role("row", name=re.compile("^locks"))).to_contain_text("1 locked")
    await row(page, "locks").click()
    await expect(page.get_by_role("row", name=re.compile("^leader"))).to_contain_text("Locked")
    await row(page, "leader").click()
    about = page.get_by_role("complementary", name="About this key")
    await expect(about).to_contain_text("leader election on node n1")
    await put(empty, "locks/leader", b"n1", f"?release={session}")
    await expect(about).to_contain_text("Not locked")


async def test_deleting_a_key_or_folder_asks_for_confirmation(empty: Node, page: Page) -> None:
    for key in ("app/a", "app/b", "app/c", "other"):
        await put(empty, key)
    await page.goto("/ui/keys?key=app/a")
    await page.get_by_role("button", name="Delete").click()
    await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    await expect(row(page, "b")).to_be_visible()
    await page.get_by_role("button", name="Delete folder").click()
    await expect(page.get_by_role("dialog")).to_contain_text("2 keys in it will be deleted.")
    await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    await expect(row(page, "other")).to_be_visible()
    assert await empty.get("/v1/kv/?keys") == ["other"]


async def test_leaving_with_unsaved_changes_asks_for_confirmation(empty: Node, page: Page) -> None:
    await put(empty, "k", b"old")
    await page.goto("/ui/keys?key=k")
    field, keys = page.get_by_label("Value", exact=True), page.get_by_role("link", name="All keys")
    await expect(field).to_have_value("old")
    await field.fill("new")
    await keys.click()
    asked = page.get_by_role("dialog", name="Leave without saving?")
    await asked.get_by_role("button", name="Cancel").click()
    await expect(field).to_have_value("new")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Key k saved")).to_be_visible()
    await keys.click()
    await expect(row(page, "k")).to_be_visible()
    assert await value(empty, "k") == b"new"
