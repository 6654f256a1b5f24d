"""What the web UI says, compared with real calls: in a federation with ACLs, through both sidecars and a gateway."""

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, Route, expect

from tests.support.datacenters.status import PRIMARY_IS_DC1
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.nodes.small_mesh import poll
from tests.ui.broken import Web
from tests.ui.figures import Reader, unfounded
from tests.ui.forms import click, control
from tests.ui.guarded import follow_link, tab

pytestmark = pytest.mark.asyncio(loop_scope="module")

DESTINATIONS = ("api", "behind-envoy", "bank")
"""With the built-in sidecar, with Envoy, and outside the mesh."""


class Site:
    """In dc1, web keeps calling each of the `DESTINATIONS`."""

    def __init__(self, fed: Federation, stack: AsyncExitStack, http: aiohttp.ClientSession) -> None:
        self.fed = fed
        self.dc1: Datacenter = fed["dc1"]
        self.web = Web()
        self.ports: dict[str, int] = {}
        self._stack = stack
        self._http = http

    def url(self, datacenter: str = "dc1") -> str:
        return f"http://{self.fed[datacenter].config.node('server-1').http_endpoint}"

    async def spawn(self, *words: str) -> None:
        environment = os.environ | {"LICTOR_HTTP_ADDR": self.url(), "LICTOR_HTTP_TOKEN": self.dc1.token}
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "cli", *words, env=environment)
        self._stack.push_async_callback(process.wait)
        self._stack.callback(process.terminate)

    async def status_of(self, service: str) -> int:
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._http.get(f"http://127.0.0.1:{self.ports[service]}/orders") as response:
                return response.status
        return 0

    async def until_calls_get(self, service: str, status: int) -> None:
        await poll(lambda: self.status_of(service), lambda got: got == status)

    async def keep_calling(self) -> None:
        while True:
            await asyncio.gather(*map(self.status_of, DESTINATIONS), asyncio.sleep(0.2))

    async def rule(self, source: str, destination: str, action: str) -> None:
        """Write an intention; without an action, delete it."""
        path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
        response = await self.dc1.request(*(("PUT", path, {"Action": action}) if action else ("DELETE", path)))
        assert response.status == 200, response.text

    async def set_mode(self, service: str, mode: str) -> None:
        entry = {"Kind": "service-defaults", "Name": service, "Meta": {"lictor-intentions": mode}}
        await self.dc1.put("/v1/config", entry)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Site]:
    need_envoy()
    async with AsyncExitStack() as stack:
        fed = await stack.enter_async_context(federation(tmp_path_factory.mktemp("calls"), datacenters=0))
        await fed.add("dc1", acl=True, settings=PRIMARY_IS_DC1, xds=True).start()
        await fed.add("dc2", acl=True, settings=PRIMARY_IS_DC1, join="dc1").start()
        await fed.wait_for_mesh()
        site = Site(fed, stack, await stack.enter_async_context(aiohttp.ClientSession()))
        await site.web.app.start()
        stack.push_async_callback(site.web.app.stop)
        entries: list[dict[str, Any]] = [
            {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
            {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "bank"}]},
        ]
        for entry in entries:
            await site.dc1.put("/v1/config", entry)
        for name in ("web", *DESTINATIONS):
            row = {"Name": name, "ID": f"{name}-1", "Port": site.web.app.port}
            assert (await site.dc1.request("PUT", "/v1/agent/service/register", row)).status == 200
        await site.spawn("connect", "-service-id", "web-1", "-upstreams", ",".join(DESTINATIONS))
        await site.spawn("connect", "-service-id", "api-1")
        await site.spawn("connect", "envoy", "-sidecar-for", "behind-envoy-1")
        await site.spawn("gateway", "egress")
        path = "/v1/agent/service/web-1-sidecar-proxy"
        proxy = (await poll(lambda: site.dc1.request("GET", path), lambda got: got.status == 200)).json()["Proxy"]
        site.ports = {row["DestinationName"]: row["LocalBindPort"] for row in proxy["Upstreams"]}
        for name in DESTINATIONS:
            await site.rule("web", name, "allow")
            await site.until_calls_get(name, 200)
        stack.callback(asyncio.ensure_future(site.keep_calling()).cancel)
        yield site


async def edit_rule(page: Page, service: str, action: str) -> Locator:
    """Choose another action for web's intention, and return the preview."""
    await follow_link(page, "/ui/intentions")
    await page.get_by_role("button", name=re.compile(f"^web → {service}: .* by this intention")).click()
    await page.get_by_role("radio", name=action).check()
    return page.get_by_role("region", name="Effect on live calls")


@pytest.mark.parametrize("service", DESTINATIONS)
async def test_the_preview_and_the_allow_button_agree_with_the_calls(
    browser: Browser, site: Site, service: str
) -> None:
    await poll(lambda: site.dc1.get("/v1/mesh/traffic"), lambda found: len(found["Pairs"]) == len(DESTINATIONS))
    async with tab(browser, site.url(), site.dc1.token) as page:
        await page.goto("/ui/sessions")
        preview = await edit_rule(page, service, "Denied")
        await expect(preview).to_contain_text(re.compile(f"(Blocks live|May block) calls.*→ {service}"))
        await click(page, "Save")
        await expect(page.locator("#toasts")).to_contain_text(f"web → {service}: enforced on 1 proxy")
        assert await site.status_of(service) == 403
        await follow_link(page, f"/ui/services/{service}")
        await click(page, f"Allow web to call {service}")
        await click(page.get_by_role("dialog"), "Allow")
        await expect(page.locator("#toasts")).to_contain_text(f"web may call {service}")
        await site.until_calls_get(service, 200)


async def test_a_rule_for_one_instance_is_previewed_and_stops_the_button(browser: Browser, site: Site) -> None:
    async with tab(browser, site.url(), site.dc1.token) as page:
        await page.goto("/ui/intentions")
        await click(page, "New intention")
        await control(page, "From").fill("web-1")
        await control(page, "To").fill("api")
        await page.get_by_role("radio", name="Denied").check()
        await expect(page.get_by_role("dialog")).to_contain_text("Blocks live calls")
        await click(page, "Create")
        await site.until_calls_get("api", 403)
        await follow_link(page, "/ui/services/api")
        await click(page, "Allow web to call api")
        await expect(page.locator(".toast.bad")).to_contain_text("web (web-1) → api")
        await expect(page.get_by_text("web may call api")).to_have_count(0)
        assert await site.status_of("api") == 403
    await site.rule("web-1", "api", "")
    await site.until_calls_get("api", 200)


@pytest.mark.parametrize("service", ["api", "behind-envoy"])
async def test_denied_requests_are_not_counted_for_a_version(site: Site, service: str) -> None:
    resolver = {"Kind": "service-resolver", "Name": service, "DefaultSubset": "all", "Subsets": {"all": {}}}
    await site.dc1.put("/v1/config", resolver)
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/other"}}]
    await site.dc1.put(f"/v1/connect/intentions/exact?source=web&destination={service}", {"Permissions": permissions})
    await site.until_calls_get(service, 403)

    async def client_errors() -> dict[str, float]:
        rows = (await site.dc1.get(f"/v1/mesh/breakdown/{service}"))["Subsets"]
        return {row["Name"]: row["ClientErrorsPerSecond"] for row in rows}

    assert not (await poll(client_errors, lambda rates: rates.get("(denied)"))).get("all")
    await site.rule("web", service, "allow")
    await site.until_calls_get(service, 200)


async def test_the_preview_offers_to_record_and_knows_of_audit_mode(browser: Browser, site: Site) -> None:
    async with tab(browser, site.url(), site.dc1.token) as page:
        await page.goto("/ui/sessions")
        preview = await edit_rule(page, "api", "By request")
        await control(page, "Path of permission 1").fill("/other")
        await expect(preview).to_contain_text("the paths are not recorded")
        await click(preview, "Record the paths of api")
        await click(page, "Record")
        await expect(page.locator("#toasts")).to_contain_text("api records the paths")
        await expect(preview).to_contain_text("the paths of calls up to")  # only the earlier ones stay unknown
        await click(page, "Cancel")

        await site.set_mode("api", "audit")
        preview = await edit_rule(page, "api", "Denied")
        await expect(preview).to_contain_text("Blocks calls once audit mode ends")
        await expect(page.get_by_role("dialog")).to_contain_text("Denials are not enforced")
        await click(page, "Save")
        await expect(page.locator(".toast.warn")).to_contain_text("applied, but denied calls still pass")
        await expect(page.get_by_role("button", name=re.compile("^web → api: denied.*not enforced"))).to_be_visible()
        assert await site.status_of("api") == 200
    await site.rule("web", "api", "allow")
    await site.set_mode("api", "enforce")


async def token_for(site: Site, service: str, more: str = "") -> str:
    """Return a token that may write one service, and read no node."""
    rules = f'service "{service}" {{ policy = "write" {more} }}'
    policy = await site.dc1.put("/v1/acl/policy", {"Name": f"only-{service}-{len(more)}", "Rules": rules})
    return str((await site.dc1.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"])


async def test_a_token_without_nodes_sees_audit_mode_and_that_callers_are_hidden(
    browser: Browser, site: Site
) -> None:
    await site.set_mode("api", "audit")
    async with tab(browser, site.url(), await token_for(site, "api", 'intentions = "write"')) as page:
        await page.goto("/ui/services")
        await page.get_by_role("link", name="api", exact=True).click()
        await expect(page.get_by_role("main")).to_contain_text("Denials are not enforced: api is in audit mode.")
        preview = await edit_rule(page, "api", "Denied")
        await expect(preview).to_contain_text("This preview may be incomplete")
    await site.set_mode("api", "enforce")


async def stays_unfounded(shown: Reader, whole: Reader) -> dict[str, tuple[str, str]]:
    """Two pages read live traffic at different times, so a figure is wrong only if it still is after an update."""
    wrong = unfounded(await shown.figures(), await whole.figures())
    for _ in range(3):
        if wrong:
            await whole.page.wait_for_event("response", lambda response: "/v1/mesh/status" in response.url)
            again = unfounded(await shown.figures(), await whole.figures())
            wrong = {label: texts for label, texts in again.items() if label in wrong}
    return wrong


async def test_each_figure_of_a_one_service_token_is_right_or_marked(browser: Browser, site: Site) -> None:
    async with AsyncExitStack() as stack:
        tokens = [site.dc1.token, await token_for(site, "web"), await token_for(site, "api")]
        whole, *teams = [Reader(await stack.enter_async_context(tab(browser, site.url(), one))) for one in tokens]
        for reader in (whole, *teams):
            await reader.page.goto("/ui/sessions")
        wrong = {}
        marked = 0
        for url in [*await whole.views(), "/ui/services/web"]:
            await whole.open(url)
            for number, team in enumerate(teams):
                await team.open(url)
                marked += sum(one.is_marked for one in (await team.figures()).values())
                wrong[url, number] = await stays_unfounded(team, whole)
    assert not any(wrong.values()), "\n".join(f"{place}: {figures}" for place, figures in wrong.items() if figures)
    assert marked > 20, "the figures were not found"


async def test_each_figure_is_right_or_marked_while_a_request_fails(browser: Browser, site: Site) -> None:
    async def fail(route: Route) -> None:
        await route.fulfill(status=500, body="the disk is on fire")

    async with tab(browser, site.url(), site.dc1.token) as first, tab(browser, site.url(), site.dc1.token) as second:
        whole = Reader(first)
        failing = Reader(second)
        for page in (first, second):
            await page.goto("/ui/sessions")
        wrong = {}
        for url in await whole.views():
            await whole.open(url)
            for path in sorted(whole.paths) if await whole.figures() else ():
                await second.route(re.compile(re.escape(path) + r"(\?|$)"), fail)
                await failing.open(url)
                wrong[url, path] = await stays_unfounded(failing, whole)
                await second.unroute_all()
    assert not any(wrong.values()), "\n".join(f"{place}: {figures}" for place, figures in wrong.items() if figures)
    assert len(wrong) > 40, "the views were not found"


@pytest.mark.parametrize(("datacenter", "query"), [("dc1", ""), ("dc2", "?dc=dc1")])
async def test_a_one_service_token_sees_that_its_calls_fail(
    browser: Browser, site: Site, datacenter: str, query: str
) -> None:
    rules = 'service "api" { policy = "read" } node_prefix "" { policy = "read" }'
    await site.dc1.put("/v1/acl/policy", {"Name": datacenter, "Rules": rules})
    token = (await site.dc1.put("/v1/acl/token", {"Policies": [{"Name": datacenter}]}))["SecretID"]
    await poll(
        lambda: site.fed["dc2"].request("GET", "/v1/acl/token/self", token=token), lambda got: got.status == 200
    )
    site.web.status = 500
    await site.until_calls_get("api", 500)
    async with tab(browser, site.url(datacenter), token) as page:
        main = page.get_by_role("main")
        await page.goto(f"/ui/services/api{query}")
        await expect(page.locator(".summary")).to_contain_text("Calls hidden" if query else "Calls failing")
        await expect(main).not_to_contain_text(re.compile("No recent|older release"))
        callers = page.locator(".card", has_text="Called by")
        await expect(callers).not_to_contain_text("web")
        if query:  # another datacenter gives its traffic only to a token that may read everything
            return
        await expect(callers).to_contain_text(re.compile(r"All callers: [1-9][\d.]*/s, \d+ % errors"))
        await follow_link(page, "/ui/services")
        await expect(page.get_by_role("row", name=re.compile("^api"))).to_contain_text("Calls failing")
        await follow_link(page, "/ui/mesh")
        await expect(page.locator(".figures").first).to_contain_text(re.compile(r"Calls[1-9].*Errors[1-9]"))
        await expect(page.locator(".node.bad")).to_contain_text("api")
