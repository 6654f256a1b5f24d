"""Config entries in the web UI: created from a template, validated while typing, saved and deleted."""

import json
import re

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node

pytestmark = pytest.mark.asyncio(loop_scope="module")

DEFAULTS = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}


async def test_an_entry_is_created_from_its_template(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", DEFAULTS)
    await page.goto("/ui/configuration")
    await expect(page.get_by_role("row", name=re.compile("^web"))).to_contain_text("Service defaults")
    await page.get_by_role("link", name="New entry").click()
    await page.get_by_label("Kind").select_option("service-splitter")
    await page.get_by_label("Name", exact=True).fill("web")
    await page.get_by_label("Name", exact=True).press("Tab")
    text, verdict = page.get_by_label("Entry", exact=True), page.get_by_role("region", name="Validation")
    await expect(text).to_have_value(re.compile('"Service": "web-next"'))
    await expect(verdict).to_contain_text("'web-next' has the protocol")
    await text.fill(json.dumps({"Kind": "service-splitter", "Name": "web", "Splits": [{"Weight": 100}]}))
    await expect(verdict).to_contain_text("The server accepts this entry.")
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_role("heading", name="web", exact=True)).to_be_visible()
    assert (await empty.get("/v1/config/service-splitter/web"))["Splits"] == [{"Weight": 100}]


async def test_entries_are_filtered_by_kind_in_a_narrow_window(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", DEFAULTS)
    await empty.put("/v1/config", {"Kind": "service-resolver", "Name": "web"})
    await page.set_viewport_size({"width": 800, "height": 900})
    await page.goto("/ui/configuration")
    names = page.get_by_role("table").get_by_role("link")
    await expect(names).to_have_count(2)
    kinds = page.get_by_label("Show", exact=True)
    assert await kinds.evaluate("element => element.scrollWidth <= element.clientWidth"), (
        "some kinds are out of sight"
    )
    await kinds.select_option("Service resolver (1)")
    await expect(names).to_have_count(1)
    await page.reload()
    await expect(kinds.locator("option:checked")).to_have_text("Service resolver (1)")
    await expect(kinds.locator("option:not([hidden])")).to_have_text(
        ["All (2)", "Service resolver (1)", "Service defaults (1)"]
    )


async def test_validation_errors_appear_beside_the_text(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", DEFAULTS)
    await page.goto("/ui/configuration?kind=service-defaults&name=web")
    text, verdict = page.get_by_label("Entry", exact=True), page.get_by_role("region", name="Validation")
    await expect(text).to_have_value(json.dumps(DEFAULTS, indent=2))
    await text.fill(json.dumps(DEFAULTS | {"Protocoll": "<b>http</b>"}))
    await expect(verdict).to_contain_text("Protocoll")
    await text.fill(json.dumps(DEFAULTS | {"Name": "api"}))
    await expect(verdict).to_contain_text("Kind and Name cannot be changed.")
    await text.fill('{\n  "Kind": "service-defaults",\n  "Name" "web"\n}')
    await expect(verdict).to_contain_text("Line 3: invalid JSON.")
    await verdict.get_by_role("button", name="Go to error").click()
    await expect(text).to_be_focused()
    assert await text.evaluate("field => field.value.slice(field.selectionStart, field.selectionEnd)") == '"'
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert").filter(has_text="Line 3")).to_be_visible()
    assert (await empty.get("/v1/config/service-defaults/web"))["Protocol"] == "http"


async def test_an_entry_is_saved_unless_it_was_modified_concurrently(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", DEFAULTS)
    await page.goto("/ui/configuration?kind=service-defaults&name=web")
    text = page.get_by_label("Entry", exact=True)
    await expect(text).not_to_have_value("")
    await text.fill(json.dumps(DEFAULTS | {"Protocol": "grpc"}))
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Service defaults web saved")).to_be_visible()
    await expect(text).to_have_value(
        json.dumps(DEFAULTS | {"Protocol": "grpc"}, indent=2)
    )  # as the cluster writes it
    await text.fill("{}")
    await empty.put("/v1/config", DEFAULTS)
    await page.get_by_role("button", name="Show the change").click()
    await expect(text).to_have_value(json.dumps(DEFAULTS, indent=2))
    await page.get_by_role("button", name="Delete").click()
    await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    await expect(page.get_by_role("heading", name="No configuration entries yet")).to_be_visible()
    assert await empty.get("/v1/config/") == []
