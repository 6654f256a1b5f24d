"""Narrow, local and missing tokens in a federation whose dc2 replicates from dc1, where web calls shop."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Locator, Page, expect

from tests.support.datacenters.status import DENY, PRIMARY_IS_DC1, problems, record_calls
from tests.support.nodes.federation import Federation, federation

pytestmark = pytest.mark.asyncio(loop_scope="module")
RULES = 'service "shop" { policy = "write" intentions = "write" } node_prefix "" { policy = "read" }'
NARROW = {"Policies": [{"Name": "shop"}]}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    settings = dict.fromkeys(("dc1", "dc2"), PRIMARY_IS_DC1)
    async with federation(tmp_path_factory.mktemp("tokens"), acl=True, settings=settings) as made:
        dc1 = made["dc1"]
        await asyncio.gather(problems(made["dc2"]), record_calls(made, "dc1"))
        await dc1.put("/v1/acl/policy?dc=dc2", {"Name": "shop", "Rules": RULES})
        await dc1.put(
            "/v1/batch?dc=dc2", [{"Intention": {"SourceName": "*", "DestinationName": "shop", "Action": "allow"}}]
        )
        await dc1.put("/v1/catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": {"Service": "shop"}})
        yield made


async def sign_in(page: Page, fed: Federation, datacenter: str, token: dict[str, object]) -> str:
    """Give the page a new token, and return the URL of the datacenter's UI."""
    secret = (await fed["dc1"].put("/v1/acl/token?dc=dc2", token))["SecretID"]
    await page.add_init_script(f"sessionStorage.setItem('lictor-token', '{secret}')")
    return f"http://{fed[datacenter].config.node('server-1').http_endpoint}/ui"


async def draft_denial(page: Page) -> Locator:
    await page.get_by_role("button", name="New intention").first.click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("From", exact=True).fill("web")
    await dialog.get_by_label("To", exact=True).fill("shop")
    await dialog.get_by_role("radio", name="Denied").check()
    return dialog


async def test_the_preview_warns_if_acls_hide_calls(fed: Federation, page: Page) -> None:
    await page.goto(f"{await sign_in(page, fed, 'dc1', NARROW)}/intentions")
    dialog = await draft_denial(page)
    await expect(dialog).to_contain_text("This preview may be incomplete")
    await expect(dialog).not_to_contain_text("No observed call")


async def test_an_anonymous_simulation_is_marked_as_restricted(fed: Federation) -> None:
    response = await fed["dc1"].request("PUT", "/v1/mesh/simulate", DENY, token="")
    assert response.headers.get("X-Lictor-Results-Restricted") == "all"
    assert "X-Consul-Results-Filtered-By-ACLs" not in response.headers


@pytest.mark.parametrize(("datacenter", "query"), [("dc2", ""), ("dc1", "?dc=dc2")])
async def test_a_local_token_is_told_why_it_cannot_save(
    fed: Federation, page: Page, datacenter: str, query: str
) -> None:
    local = {"Local": True, "Policies": [{"Name": "global-management"}]}
    await page.goto(f"{await sign_in(page, fed, datacenter, local)}/intentions{query}")
    dialog = await draft_denial(page)
    await dialog.locator("button[type=submit]").click()
    await expect(dialog.last).to_contain_text("dc1 stores this object, so writing it requires a global token")
    assert await page.evaluate("sessionStorage.getItem('lictor-token')")


async def test_a_narrow_token_sees_the_catalog_of_another_datacenter(fed: Federation, page: Page) -> None:
    ui = await sign_in(page, fed, "dc2", NARROW)
    for path, text in (("services", "shop"), ("services/shop", "unknown"), ("nodes/n1", "unknown")):
        async with page.expect_response(lambda response: response.url.endswith(("kinds?dc=dc1", "external?dc=dc1"))):
            await page.goto(f"{ui}/{path}?dc=dc1")
        await expect(page.get_by_role("table").first).to_contain_text(text)
        await expect(page.get_by_role("table").first).to_contain_text("shop")
        if path == "services/shop":
            await expect(page.get_by_text("Live traffic of another datacenter requires")).to_have_count(2)
        await expect(page.locator(".state.bad")).to_have_count(0)


@pytest.mark.parametrize(("path", "text"), [("intentions", "shop"), ("cluster", "server-1")])
async def test_pages_of_another_datacenter_work_without_its_traffic(
    fed: Federation, page: Page, path: str, text: str
) -> None:
    await fed["dc1"].request("PUT", "/v1/acl/policy?dc=dc2", {"Name": "operator", "Rules": 'operator = "read"'})
    ui = await sign_in(page, fed, "dc2", {"Policies": [{"Name": "shop"}, {"Name": "operator"}]})
    await page.goto(f"{ui}/{path}?dc=dc1")
    await expect(page.get_by_text("Live traffic of another datacenter requires")).to_be_visible()
    await expect(page.locator("main")).to_contain_text(text)
    await expect(page.locator(".state.bad")).to_have_count(0)
