"""The web UI's forms neither lose settings nor store values that have no effect."""

import json
from typing import Any

import pytest
from playwright.async_api import Page, expect

from tests.support.api.http_api import Node
from tests.ui.forms import GATEWAY, PER_KEY, ROUTE, TLS, click, control, stored, submit

pytestmark = pytest.mark.asyncio(loop_scope="module")

JWT = {"Providers": [{"Name": "login"}]}
HEADERS = [{"Match": "present", "Name": "x-a"}, {"Match": "exact", "Name": "x-empty"}]
QUERY = [{"Match": "exact", "Name": "v", "Value": "2"}]
RFC2136 = {"Server": "ns1.example.com", "KeyName": "acme", "Secret": "c2VjcmV0"}
ACME = {"Hosts": ["example.com"], "TermsAgreed": True, "DNS": {"RFC2136": RFC2136, "PropagationSeconds": 5}}
FULL_ENTRIES: dict[str, dict[str, Any]] = {
    "api-gateway": {
        "Listeners": [
            {"Name": "a", "Port": 443, "Hostname": "a.example", "TLS": TLS | {"MinVersion": "TLS_AUTO"}},
            {"Name": "b", "Port": 444, "Protocol": "tcp", "TLS": {"Mode": "passthrough"}},
            {"Name": "c", "Port": 80, "Protocol": "http", "Default": {"JWT": JWT}},
        ]
    },
    "http-route": {
        "Parents": ROUTE["Parents"],
        "Rules": [
            ROUTE["Rules"][1],
            {
                "Matches": [{"Headers": HEADERS, "Query": QUERY}, {"Path": {"Value": "/ignored"}}],
                "Filters": {"RequestRedirect": {"Scheme": "https"}},
            },
        ],
    },
    "tcp-route": {"Parents": ROUTE["Parents"], "Services": [{"Name": "db"}]},
    "acme-certificate": ACME,
    "file-system-certificate": {"Certificate": "/site.pem", "PrivateKey": "/site.key"},
    "request-limits": {"Limits": [PER_KEY, {"RequestsPerSecond": 2, "Per": "Claim", "Claim": ["org", "id"]}]},
}
TOUR = """() => {
  const selects = () => [...document.querySelectorAll(".entry-form select")];
  const view = (name) => document.querySelector(`.views [value=${name}]`).click();
  for (const key of selects().map((one) => one.dataset.key)) {
    const select = () => selects().find((one) => one.dataset.key === key);
    const choose = (value) => {
      if (![...select().options].some((one) => one.value === value)) throw new Error(`${key} has lost ${value}`);
      Object.assign(select(), { value }).dispatchEvent(new Event("change"));
    };
    const first = select().value;
    const others = [...select().options].map((one) => one.value).filter((one) => one !== first);
    for (const tour of [...others.map((one) => [one]), others, others.toReversed()]) {
      tour.forEach(choose);
      view("json");
      view("form");
      choose(first);
    }
  }
}"""
"""Takes each select through its other choices, singly and in both orders, then to JSON and back to the first."""


async def open_entry(node: Node, page: Page, kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Store an entry named edge, open its form, and return its stored fields."""
    await node.put("/v1/config", GATEWAY)
    await node.put("/v1/config", {"Kind": kind, "Name": "edge", **fields})
    await page.goto(f"/ui/configuration?kind={kind}&name=edge")
    await expect(page.locator(".entry-form input").first).to_be_visible()
    return await stored(node, f"{kind}/edge")


async def test_trying_every_choice_changes_nothing(empty: Node, page: Page) -> None:
    for kind, fields in FULL_ENTRIES.items():
        expected = await open_entry(empty, page, kind, fields)
        before = json.loads(await control(page, "Entry").input_value())
        await page.evaluate(TOUR)
        assert json.loads(await control(page, "Entry").input_value()) == before
        await submit(page, "Save")
        assert await stored(empty, f"{kind}/edge") == expected


async def test_dns_settings_survive_a_detour_to_dns_01(empty: Node, page: Page) -> None:
    expected = await open_entry(empty, page, "acme-certificate", ACME)
    for challenge in ("http-01", "dns-01"):
        await control(page, "Challenge").select_option(challenge)
    await submit(page, "Save")
    assert await stored(empty, "acme-certificate/edge") == expected | {"Challenge": "dns-01"}


async def test_save_lists_the_settings_that_it_removes(empty: Node, page: Page) -> None:
    listener = {"Name": "https", "Port": 443, "TLS": TLS}
    expected = await open_entry(empty, page, "api-gateway", {"Listeners": [listener]})
    await control(page, "TLS").select_option("off")
    await click(page, "Save")
    await expect(page.get_by_role("dialog")).to_contain_text('Listeners[0].TLS.ClientValidation.CAFile: "/ca.pem"')
    await click(page.get_by_role("dialog"), "Cancel")
    assert await stored(empty, "api-gateway/edge") == expected

    await page.get_by_role("radio", name="JSON").check()
    entry = json.loads(await control(page, "Entry").input_value())
    entry["Listeners"].insert(0, {"Name": "http", "Port": 80})
    await control(page, "Entry").fill(json.dumps(entry))
    await page.get_by_role("radio", name="Form").check()
    await control(page, "TLS").last.select_option("terminate")
    await submit(page, "Save")
    assert (await stored(empty, "api-gateway/edge"))["Listeners"][1] == expected["Listeners"][0]


async def test_value_without_effect_is_not_stored(empty: Node, page: Page) -> None:
    await open_entry(empty, page, "http-route", {"Parents": ROUTE["Parents"], "Rules": ROUTE["Rules"][1:]})
    await control(page, "Path match").select_option("")
    await expect(control(page, "Path")).to_have_count(0)
    await control(page, "Action").select_option("redirect")
    await click(page, "Save")
    await expect(page.get_by_role("main")).to_contain_text("Timeout has no effect with the current choices. Clear it")
    await expect(page.get_by_role("region", name="Validation")).to_contain_text("InvalidTimeout has no effect")
    await expect(page.get_by_role("dialog")).to_have_count(0)
