"""ACLs in the web UI: tokens, policies and roles."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, expect

from raftstate.model.rows.acl import ANONYMOUS_ID, MANAGEMENT_ID
from tests.support.api.acl import ROOT, ask, guarded
from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module")
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    """A node that asks for tokens."""
    async with guarded(tmp_path) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def manager(browser: Browser, node: Node) -> AsyncIterator[Page]:
    """A tab with the management token."""
    context = await browser.new_context(base_url=node.url)
    context.set_default_timeout(PATIENCE_S * 1000)
    await context.add_init_script(f"sessionStorage.setItem('lictor-token', '{ROOT}')")
    yield await context.new_page()
    await context.close()


async def known(node: Node, path: str) -> Any:
    """Ask the API with the management token."""
    status, text, _ = await ask(node, "GET", path, ROOT)
    assert status == 200, text
    return json.loads(text)


async def test_a_repeated_create_after_a_lost_response_makes_one_token(node: Node, manager: Page) -> None:
    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    async def create_unanswered(description: str) -> None:
        await page.goto("/ui/access")
        await page.get_by_role("link", name="New token").click()
        await page.get_by_label("Description").fill(description)
        await page.get_by_label("Expires").select_option("1h")
        await page.route("**/v1/acl/token", lose_response, times=1)
        await create.click()
        await expect(page.get_by_role("main")).to_contain_text("This node is not responding.")

    async def robots() -> list[Any]:
        return [row for row in await known(node, "/v1/acl/tokens") if row["Description"].startswith("robot")]

    page = manager
    create = page.get_by_role("button", name="Create")
    await create_unanswered("robot")
    await create.click()
    secret = await page.get_by_role("dialog", name="Token created").locator("code").inner_text()
    assert [row["SecretID"] for row in await robots()] == [secret]

    await create_unanswered("robot 2")
    await page.get_by_label("Description").fill("robot 3")
    await create.click()
    await expect(page.get_by_role("main")).to_contain_text("your earlier attempt has reached the servers")
    assert len(await robots()) == 2


async def test_a_policy_a_role_and_a_token_are_created(node: Node, manager: Page) -> None:
    page = manager
    await page.goto("/ui/access?show=policies")
    await page.get_by_role("link", name="New policy").click()
    await page.get_by_label("Name").fill("deploy")
    rules, verdict = page.get_by_label("Rules", exact=True), page.get_by_role("region", name="Validation")
    await expect(verdict).to_contain_text("The server accepts these rules.")
    await rules.fill('service "web" { polcy = "read" }')
    await expect(verdict).to_contain_text("unknown field 'polcy'")
    await rules.fill('key_prefix "app/" { policy = "write" }')
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_text("0 tokens and 0 roles")).to_be_visible()

    await page.goto("/ui/access?show=roles")
    await page.get_by_role("link", name="New role").click()
    await page.get_by_label("Name").fill("ci")
    await page.get_by_placeholder("Add a policy").fill("none")
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_text("There is no policy none.")).to_be_visible()
    await page.get_by_placeholder("Add a policy").fill("deploy")
    await page.get_by_role("button", name="Create").click()
    await expect(page.get_by_text("Role ci created")).to_be_visible()

    await page.goto("/ui/access")
    await page.get_by_role("link", name="New token").click()
    await page.get_by_label("Description").fill("<b>robot</b>")
    await page.get_by_role("combobox", name="Roles").fill("ci")
    await page.get_by_role("combobox", name="Service identities").fill("web")
    await page.get_by_role("button", name="Create").click()
    given = page.get_by_role("dialog", name="Token created")
    secret = await given.locator("code").inner_text()
    await given.get_by_role("button", name="Done").click()
    row = next(row for row in await known(node, "/v1/acl/tokens") if row["Description"] == "<b>robot</b>")
    assert (row["SecretID"], row["Roles"][0]["Name"]) == (secret, "ci")
    assert row["ServiceIdentities"] == [{"ServiceName": "web"}]

    about = page.get_by_role("complementary", name="About this token")
    await expect(about.get_by_role("button", name="Show the secret")).to_be_visible()
    assert secret not in await page.locator("body").inner_text()
    await about.get_by_role("button", name="Show the secret").click()
    await expect(about).to_contain_text(secret)


async def test_a_token_is_edited_and_deleted(node: Node, manager: Page) -> None:
    page = manager
    template = {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "db"}}
    body = {
        "Description": "old",
        "ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "api"}],
        "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
        "TemplatedPolicies": [template],
    }
    status, text, _ = await ask(node, "PUT", "/v1/acl/token", ROOT, json=body)
    assert status == 200, text
    await page.goto("/ui/access")
    await page.get_by_role("searchbox").fill("old")
    await page.get_by_role("link", name=re.compile("^old")).click()
    await page.get_by_role("button", name="Remove web").click()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Token saved")).to_be_visible()
    id = json.loads(text)["AccessorID"]
    left = await known(node, f"/v1/acl/token/{id}")
    assert left["ServiceIdentities"] == [{"ServiceName": "api"}]
    assert left["NodeIdentities"] == body["NodeIdentities"]
    assert left["TemplatedPolicies"][0]["TemplateVariables"]["name"] == "db"
    await page.get_by_role("button", name="Delete").click()
    await page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    await expect(page.get_by_role("link", name="New token")).to_be_visible()
    assert id not in [row["AccessorID"] for row in await known(node, "/v1/acl/tokens")]


async def test_a_concurrent_policy_change_is_not_overwritten(node: Node, manager: Page) -> None:
    page = manager
    policy = {"Name": "p", "Rules": 'operator = "read"'}
    id = json.loads((await ask(node, "PUT", "/v1/acl/policy", ROOT, json=policy))[1])["ID"]
    await page.goto(f"/ui/access?policy={id}")
    await expect(page.get_by_label("Rules", exact=True)).to_have_value(policy["Rules"])
    await page.get_by_label("Description").fill("mine")
    await ask(node, "PUT", f"/v1/acl/policy/{id}", ROOT, json=policy | {"Description": "theirs"})
    await expect(page.get_by_text("Someone else has changed this policy since you started editing.")).to_be_visible()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("alert").filter(has_text=re.compile("."))).to_be_visible()
    assert (await known(node, f"/v1/acl/policy/{id}"))["Description"] == "theirs"
    await page.get_by_role("button", name="Keep my version").click()
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_text("Policy p saved")).to_be_visible()
    assert (await known(node, f"/v1/acl/policy/{id}"))["Description"] == "mine"


async def test_the_forms_meet_wcag_aa_and_fit_a_phone(browser: Browser, node: Node) -> None:
    axe = pytest.importorskip("axe_playwright_python.async_playwright", reason="needs the extra `test-all`")
    # The checker is code that the page's own policy would refuse.
    context = await browser.new_context(base_url=node.url, bypass_csp=True, viewport={"width": 360, "height": 740})
    context.set_default_timeout(PATIENCE_S * 1000)
    await context.add_init_script(f"sessionStorage.setItem('lictor-token', '{ROOT}')")
    page = await context.new_page()
    found = {}
    for view in ("", "?show=policies", "?token=", "?role=", f"?policy={MANAGEMENT_ID}", f"?token={ANONYMOUS_ID}"):
        await page.goto(f"/ui/access{view}")
        await page.locator("#main").get_by_role("link").first.wait_for()
        results = await axe.Axe().run(page, options={"runOnly": ["wcag2a", "wcag2aa", "wcag21aa", "wcag22aa"]})
        width = await page.evaluate("document.documentElement.scrollWidth")
        if results.violations_count or width > 360:
            found[view] = f"{width} pixels wide\n{results.generate_report()}"
    await context.close()
    assert not found, "\n\n".join(f"{view}\n{report}" for view, report in found.items())


async def log_in(page: Page) -> None:
    await page.get_by_label("Secret ID").fill(ROOT)
    await page.get_by_label("Secret ID").press("Enter")


async def test_login_reloads_everything_on_the_page(browser: Browser, node: Node) -> None:
    await ask(node, "PUT", "/v1/agent/service/register", ROOT, json={"Name": "api", "ID": "api-1", "Port": 80})
    async with await browser.new_context(base_url=node.url) as context:
        page = await context.new_page()
        await page.goto("/ui/services/api")
        await log_in(page)
        await expect(page.locator("#main")).to_contain_text("api-1")
        await expect(page.get_by_text("Use another token")).to_be_hidden()
        await expect(page.locator("#side")).to_contain_text("dc1")


async def test_login_for_a_write_keeps_the_form(browser: Browser, node: Node) -> None:
    async with await browser.new_context(base_url=node.url) as context:
        page = await context.new_page()
        await page.goto("/ui/configuration?new=tcp-route&gateway=edge")
        await page.get_by_label("Name", exact=True).fill("db")
        await log_in(page)  # validation needs a token
        await expect(page.get_by_text("Token in use")).to_be_visible()
        await expect(page.get_by_label("Name", exact=True)).to_have_value("db")


async def test_disabled_acls_are_reported(empty: Node, page: Page) -> None:
    await page.goto("/ui/access")
    await expect(page.get_by_role("heading", name="Access control is off")).to_be_visible()
