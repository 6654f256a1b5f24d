"""The web UI's forms for gateways, routes, certificates and rate limits."""

import json
import re

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node
from tests.support.gateways.ingress import certificate_for
from tests.ui.forms import GATEWAY, MARKUP, ROUTE, click, control, stored, submit

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def submit_with_removals(page: Page) -> None:
    """Agree to the removal of stored settings, and wait for the confirmation."""
    await click(page, "Remove and save")
    await expect(page.locator("#toasts")).to_contain_text(" saved")


async def test_create_a_gateway_and_a_route(empty: Node, page: Page) -> None:
    await page.goto("/ui/configuration")
    await page.get_by_role("link", name="API gateway").click()
    await click(page, "Add listener")
    second = page.get_by_role("group", name="Listener 2")
    await expect(control(second, "Listener name")).to_be_focused()
    await control(second, "Listener name").fill("https")
    await control(second, "TLS").select_option("terminate")
    await control(second, "Certificate").fill("shop")
    await control(page, "Name").press_sequentially("edge")
    await click(page, "Create")
    await expect(second).to_contain_text("Port is required.")
    await control(second, "Port").fill("443")
    await submit(page, "Create")
    tls = {"Certificates": [{"Kind": "acme-certificate", "Name": "shop"}]}
    listener = {"Name": "https", "Port": 443, "Protocol": "http", "TLS": tls}
    assert (await stored(empty, "api-gateway/edge"))["Listeners"][1] == listener

    await page.goto("/ui/configuration?new=http-route&gateway=edge")
    await control(page, "Name").fill("shop")
    await control(page, "Hostnames").fill("a.example, b.example")
    await control(page, "Listener").fill("htps")
    await expect(page.get_by_role("region", name="Validation")).to_contain_text("did you mean 'https'?")
    await control(page, "Action").select_option("redirect")
    await click(page, "Add header")
    await control(page, "Header").fill("x-beta")
    await control(page, "Condition").select_option("present")
    await submit(page, "Create")  # a warning does not prevent it
    match = {"Path": {"Match": "prefix", "Value": "/"}, "Headers": [{"Match": "present", "Name": "x-beta"}]}
    assert await stored(empty, "http-route/shop") == {
        "Hostnames": ["a.example", "b.example"],
        "Parents": [{"Kind": "api-gateway", "Name": "edge", "SectionName": "htps"}],
        "Rules": [{"Matches": [match], "Filters": {"RequestRedirect": {"Scheme": "https"}}}],
    }


async def test_form_keeps_the_fields_that_it_does_not_show(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", ROUTE)
    expected = await stored(empty, "http-route/shop")
    await page.goto("/ui/configuration?kind=http-route&name=shop")
    await click(page, "Remove rule 1")
    rule = page.get_by_role("group", name="Rule 1")
    await expect(rule).to_contain_text("Also set: Filters.CORS, Filters.URLRewrite, Filters.TimeoutFilter.Idle")
    await control(rule, "Timeout").fill("")
    await expect(page.get_by_role("region", name="Validation")).to_contain_text(f"service '{MARKUP}' is not")
    await expect(page.locator("#main img")).to_have_count(0)

    await page.get_by_role("radio", name="JSON").check()
    text = control(page, "Entry")
    entry = json.loads(await text.input_value())
    await text.fill("{")
    await page.get_by_role("radio", name="Form").click()
    await expect(text).to_have_value("{")
    await text.fill(json.dumps(entry | {"Hostnames": ["shop.example"]}))
    await page.get_by_role("radio", name="Form").check()
    await expect(control(page, "Hostnames")).to_have_value("shop.example")
    await click(page, "Save")
    removed = ["Rules[0].Name", "Rules[0].Services[0].Name", "Rules[1].Filters.TimeoutFilter.RequestTimeout"]
    await expect(page.get_by_role("dialog").locator("code")).to_contain_text(removed)
    await expect(page.get_by_role("dialog")).to_contain_text("Remove 3 stored settings?")
    await submit_with_removals(page)
    del expected["Rules"][0], expected["Rules"][0]["Filters"]["TimeoutFilter"]["RequestTimeout"]
    assert await stored(empty, "http-route/shop") == expected | {"Hostnames": ["shop.example"]}


async def test_form_does_not_overwrite_a_concurrent_change(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", GATEWAY)
    limits = {"Kind": "request-limits", "Name": "edge", "Limits": [{"RequestsPerSecond": 1}]}
    await empty.put("/v1/config", limits)
    await page.goto("/ui/configuration?kind=request-limits&name=edge")
    await control(page, "Requests per second").fill("0.5")
    await control(page, "Applies to").select_option("header")
    await control(page, "Header").fill("x-api-key")
    await empty.put("/v1/config", limits | {"Limits": [{"RequestsPerSecond": 7}]})
    await click(page, "Save")
    await expect(page.get_by_role("alert").filter(has_text="Someone else has changed")).to_be_visible()
    assert await stored(empty, "request-limits/edge") == {"Limits": [{"RequestsPerSecond": 7}]}
    await click(page, "Keep my version")
    await submit(page, "Save")
    limit = {"RequestsPerSecond": 0.5, "Per": "header", "Header": "x-api-key"}
    assert await stored(empty, "request-limits/edge") == {"Limits": [limit]}


async def test_stored_private_key_is_neither_shown_nor_erased(empty: Node, page: Page) -> None:
    async def sealed_key() -> str:
        query = {"kind": "inline-certificate", "name": "site"}
        return str((await empty.backend.query("config.get", query)).value["PrivateKey"])

    first, second = certificate_for("a.example"), certificate_for("b.example")
    await page.goto("/ui/configuration?new=inline-certificate")
    await control(page, "Name").fill("site")
    await control(page, "Certificate chain").fill(first.certificate)
    async with page.expect_file_chooser() as chooser:
        await click(page, "Load private key from a file")
    await (await chooser.value).set_files(
        {"name": "key.pem", "mimeType": "text/plain", "buffer": first.private_key.encode()}
    )
    await expect(control(page, "Private key")).to_have_value(first.private_key)
    await submit(page, "Create")
    key = await sealed_key()

    await expect(page.get_by_placeholder("Leave empty to keep the stored key")).to_have_value("")
    await submit(page, "Save")
    assert await sealed_key() == key

    await page.reload()
    await control(page, "Certificate chain").fill(second.certificate)
    await control(page, "Private key").fill(second.private_key)
    await submit(page, "Save")
    assert await sealed_key() != key
    await expect(control(page, "Private key")).to_have_value("")
    assert "PRIVATE KEY" not in await control(page, "Entry").input_value()


async def test_acme_form_keeps_an_empty_dns_block(empty: Node, page: Page) -> None:
    entry = {"Hosts": ["*.example.com"], "TermsAgreed": True, "DNS": {}}
    await empty.put("/v1/config", {"Kind": "acme-certificate", "Name": "all", **entry})
    await page.goto("/ui/configuration?kind=acme-certificate&name=all")
    await expect(page.get_by_role("checkbox")).to_be_checked()
    await control(page, "Contact email").fill("ops@example.com")
    await submit(page, "Save")
    assert await stored(empty, "acme-certificate/all") == entry | {"Email": "ops@example.com"}


async def test_clearing_the_scheme_keeps_the_redirect(empty: Node, page: Page) -> None:
    await empty.put("/v1/config", ROUTE | {"Rules": [{"Filters": {"RequestRedirect": {"Scheme": "https"}}}]})
    await page.goto("/ui/configuration?kind=http-route&name=shop")
    await control(page, "Scheme").select_option("")
    await control(page, "Hostname").fill("new.example")
    await click(page, "Save")
    await submit_with_removals(page)
    [rule] = (await stored(empty, "http-route/shop"))["Rules"]
    assert rule["Filters"] == {"RequestRedirect": {"Hostname": "new.example"}}


async def test_acme_form_sets_the_ca_and_dns_01(empty: Node, page: Page) -> None:
    root = certificate_for("ca.example").certificate
    await page.goto("/ui/configuration?new=acme-certificate")
    await control(page, "Name").fill("all")
    await control(page, "Hostnames").fill("*.example.com")
    await page.get_by_role("checkbox").check()
    await expect(control(page, "ACME directory URL")).to_be_visible()
    await control(page, "ACME directory URL").fill("https://ca.example/directory")
    await control(page, "Challenge").select_option("dns-01")
    await control(page, "DNS provider").select_option("rfc2136")
    await page.get_by_text("Private CA, external account and key type").click()
    for label, value in {
        "Name server": "ns1.example.com",
        "TSIG key name": "acme",
        "TSIG secret": "c2VjcmV0",
        "Propagation time in seconds": "5",
        "Root certificate": root,
        "External account key ID": "kid",
        "External account HMAC key": "aG1hYw",
    }.items():
        await control(page, label).fill(value)
    await submit(page, "Create")
    entry = await stored(empty, "acme-certificate/all")
    assert (entry["Directory"], entry["DirectoryCACert"]) == ("https://ca.example/directory", root)
    assert (entry["DNS"]["RFC2136"]["Server"], entry["DNS"]["PropagationSeconds"]) == ("ns1.example.com", 5)
    assert entry["ExternalAccount"]["KeyID"] == "kid"

    await expect(control(page, "TSIG secret")).to_have_attribute("placeholder", re.compile("keep the stored"))
    await expect(page.get_by_role("main")).not_to_contain_text("Also set")
    await control(page, "Challenge").select_option("http-01")
    await expect(control(page, "Name server")).to_be_hidden()
    await control(page, "Challenge").select_option("dns-01")
    await control(page, "Contact email").fill("ops@example.com")
    await submit(page, "Save")
    assert await stored(empty, "acme-certificate/all") == entry | {"Email": "ops@example.com"}
