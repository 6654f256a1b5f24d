"""Single sign-on in the web UI, through a client agent, with Vault as the OIDC provider."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, expect

from tests.support.nodes.federation import Datacenter
from tests.support.nodes.peering import clusters
from tests.support.promises import PATIENCE_S
from tests.support.trust.vault import Vault, vault_server

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.external]

PROVIDER = "identity/oidc/provider/default"
MARKUP = "<img src=x> & <b>Corp</b>"
STORED_TOKEN = "sessionStorage.getItem('lictor-token')"


@dataclass
class Site:
    cluster: Datacenter
    vault: Vault
    url: str

    async def authorize(self, url: str, user: str) -> dict[str, str]:
        """Do what Vault's login page does, which not every build has. Return the parameters of its redirect."""

        def run() -> dict[str, str]:
            token = self.vault.write(f"auth/userpass/login/{user}", password="secret")["auth"]["client_token"]
            return dict(self.vault.read(f"{PROVIDER}/authorize", token=token, **dict(parse_qsl(urlsplit(url).query))))

        return await asyncio.to_thread(run)

    def callback(self, params: dict[str, str]) -> str:
        return f"{self.url}/ui/oidc/callback?{urlencode(params)}"

    async def start_login(self, page: Page) -> str:
        """Click the button in the open dialog, and return the provider's URL, at which the browser stays."""
        await page.get_by_role("button", name=f"Log in with {MARKUP}").click()
        await page.wait_for_url(f"{self.vault.address}/**")
        return page.url

    async def login_tokens(self) -> list[Any]:
        return [row for row in await self.cluster.get("/v1/acl/tokens") if row.get("AuthMethod")]


@pytest.fixture(scope="module")
def vault(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Vault]:
    with vault_server(tmp_path_factory.mktemp("vault")) as vault:
        vault.write("sys/auth/userpass", type="userpass")
        for user in ("alice", "guest"):
            vault.write(f"auth/userpass/users/{user}", password="secret")
        accessor = vault.read("sys/auth")["data"]["userpass/"]["accessor"]
        template = '{"user": {{identity.entity.aliases.' + accessor + ".name}}}"
        vault.write("identity/oidc/scope/user", template=template)
        vault.write(PROVIDER, allowed_client_ids=["*"], scopes_supported=["user"])
        yield vault


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(vault: Vault, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    async with clusters(tmp_path_factory.mktemp("login"), us={"acl": True, "clients": 1}) as made:
        us = made["us"]
        url = f"http://{us.config.node('client-1').http_endpoint}"
        vault.write("identity/oidc/client/ui", redirect_uris=[f"{url}/ui/oidc/callback"], assignments=["allow_all"])
        client = vault.read("identity/oidc/client/ui")["data"]
        config = {
            "OIDCDiscoveryURL": f"{vault.address}/v1/{PROVIDER}", "OIDCClientID": client["client_id"],
            "OIDCClientSecret": client["client_secret"], "OIDCScopes": ["user"], "ClaimMappings": {"user": "user"},
        }  # fmt: skip
        for name, label, redirect in (
            ("sso", MARKUP, f"{url}/ui/oidc/callback"),
            ("elsewhere", "", "https://lictor.example.com/ui/oidc/callback"),
            ("cli-only", "", "http://localhost:8550/oidc/callback"),
        ):
            method = {"Name": name, "DisplayName": label, "Config": config | {"AllowedRedirectURIs": [redirect]}}
            await us.put("/v1/acl/auth-method", method | {"Type": "oidc"})
        rule = {"AuthMethod": "sso", "BindType": "policy", "BindName": "global-management"}
        await us.put("/v1/acl/binding-rule", rule | {"Selector": "value.user == alice"})
        await us.put("/v1/kv/greeting", b"hello")
        yield Site(us, vault, url)


@pytest_asyncio.fixture(loop_scope="module")
async def tab(browser: Browser, site: Site) -> AsyncIterator[Page]:
    """A tab without a token, in which the dialog is open."""

    async def login_page(route: Route) -> None:
        await route.fulfill(content_type="text/html", body="Vault")

    errors: list[str] = []
    context = await browser.new_context(base_url=site.url, reduced_motion="reduce")
    context.set_default_timeout(PATIENCE_S * 1000)
    await context.route(f"{site.vault.address}/ui/**", login_page)
    page = await context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    await page.goto("/ui/keys")
    await page.get_by_role("main").get_by_role("button", name="Use a token").click()
    yield page
    await context.close()
    assert errors == []


async def test_a_user_logs_in_and_out(site: Site, tab: Page) -> None:
    await expect(tab.get_by_role("button", name="Log in with")).to_have_text(
        ["Log in with elsewhere", f"Log in with {MARKUP}"]
    )
    callback = site.callback(await site.authorize(await site.start_login(tab), "alice"))
    await tab.goto(callback)
    await expect(tab.get_by_role("link", name="greeting")).to_be_visible()
    assert tab.url == f"{site.url}/ui/keys"
    assert [row["SecretID"] for row in await site.login_tokens()] == [await tab.evaluate(STORED_TOKEN)]

    await tab.get_by_role("button", name="Logged in").click()
    await expect(tab.get_by_role("button", name="Log in with elsewhere")).to_be_visible()
    await tab.get_by_role("button", name="Log out").click()
    await expect(tab.get_by_role("heading", name="A token is required")).to_be_visible()
    assert (await site.login_tokens(), await tab.evaluate(STORED_TOKEN)) == ([], None)
    await tab.goto(callback)
    await expect(tab.get_by_role("alert")).to_contain_text("already finished")


async def test_a_login_that_ends_during_an_edit_loses_nothing(site: Site, tab: Page) -> None:
    await tab.goto(site.callback(await site.authorize(await site.start_login(tab), "alice")))
    await tab.get_by_role("link", name="greeting").click()
    value = tab.get_by_label("Value", exact=True)
    await value.fill("typed")
    (login,) = await site.login_tokens()
    await site.cluster.request("DELETE", f"/v1/acl/token/{login['AccessorID']}")
    await expect(tab.get_by_role("dialog")).to_contain_text("Your token has expired or was deleted.")
    async with tab.expect_event("dialog") as leaving:
        await tab.get_by_role("button", name=f"Log in with {MARKUP}").click(no_wait_after=True)
    await (await leaving.value).dismiss()
    await tab.keyboard.press("Escape")
    await expect(tab.get_by_role("heading", name="Permission denied")).to_be_visible()
    await expect(value).to_have_value("typed")


async def test_a_callback_works_only_for_the_login_that_this_tab_started(site: Site, tab: Page) -> None:
    first = await site.authorize(await site.start_login(tab), "alice")
    other = await tab.context.new_page()
    await other.goto(site.callback(first))
    await expect(other.get_by_role("alert")).to_contain_text("not started in this tab")
    assert other.url == f"{site.url}/ui/oidc/callback"
    await other.get_by_role("button", name="Log in again").click()
    second = await site.authorize(await site.start_login(other), "alice")
    await other.goto(site.callback(first))
    await expect(other.get_by_role("alert")).to_contain_text("not started in this tab")
    await other.goto(site.callback(second | {"code": first["code"]}))
    await expect(other.get_by_role("heading", name="The login failed")).to_be_visible()
    assert (await site.login_tokens(), await other.evaluate(STORED_TOKEN)) == ([], None)


async def test_errors_are_shown_as_text(site: Site, tab: Page) -> None:
    await tab.get_by_role("button", name="Log in with elsewhere").click()
    await expect(tab.get_by_role("dialog")).to_contain_text("is not in the method's AllowedRedirectURIs")
    await tab.goto(site.callback(await site.authorize(await site.start_login(tab), "guest")))
    await expect(tab.get_by_role("alert")).to_contain_text("no binding rule")

    await tab.get_by_role("button", name="Log in again").click()
    state = dict(parse_qsl(urlsplit(await site.start_login(tab)).query))["state"]
    await tab.goto(site.callback({"state": state, "error": "access_denied", "error_description": MARKUP}))
    await expect(tab.get_by_role("alert")).to_contain_text(f"The provider rejected the login: {MARKUP}")
    await expect(tab.get_by_role("dialog")).to_have_count(0)


@pytest.mark.parametrize("more", ["", 'mesh = "read"'])
async def test_a_token_that_cannot_see_every_check_gets_no_all_clear(tab: Page, site: Site, more: str) -> None:
    rules = 'service_prefix "" { policy = "read" intentions = "read" }\nnode_prefix "" { policy = "read" }\n' + more
    policy = await site.cluster.put("/v1/acl/policy", {"Name": f"reader-{len(more)}", "Rules": rules})
    token = await site.cluster.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
    await tab.evaluate("secret => sessionStorage.setItem('lictor-token', secret)", token["SecretID"])
    await tab.goto("/ui/")
    await expect(tab.locator(".pulse")).to_have_text("Partly checked", timeout=PATIENCE_S * 1000)
