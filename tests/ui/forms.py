"""Fills in and submits the web UI's forms."""

import re
from typing import Any

from playwright.async_api import Locator, Page, expect

from tests.support.api.http_api import Node

GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080, "Protocol": "http"}]}
MARKUP = "<img src=x>"
ROUTE: dict[str, Any] = {
    "Kind": "http-route",
    "Name": "shop",
    "Meta": {"team": "web"},
    "Parents": [{"Name": "edge", "Port": 8080}],
    "Rules": [
        {"Name": "old", "Services": [{"Name": "legacy"}]},
        {
            "Matches": [{"Path": {"Match": "prefix", "Value": "/api"}, "Method": "get"}],
            "Filters": {
                "CORS": {"AllowOrigins": ["https://shop.example"]},
                "URLRewrite": {"Path": {"Type": "ReplaceFullPath", "ReplaceFullPath": "/"}},
                "TimeoutFilter": {"RequestTimeout": "5s", "IdleTimeout": "9s"},
            },
            "Services": [{"Name": "api", "Weight": 3}, {"Name": MARKUP, "Weight": 0}],
        },
    ],
}


def control(scope: Page | Locator, label: str) -> Locator:
    """Return a form's input by its label."""
    return scope.get_by_label(re.compile(f"^{label}( optional)?$"))


async def click(scope: Page | Locator, name: str) -> None:
    await scope.get_by_role("button", name=name, exact=True).click()


async def submit(page: Page, action: str) -> None:
    """Create or save the entry, and wait for the confirmation."""
    await click(page, action)
    await expect(page.locator("#toasts")).to_contain_text(f" {action.lower()}d")


async def stored(node: Node, path: str) -> dict[str, Any]:
    """Return an entry's own fields."""
    entry = await node.get(f"/v1/config/{path}")
    return {key: value for key, value in entry.items() if not key.endswith(("Index", "Status", "Kind", "Name"))}


TLS = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}], "ClientValidation": {"CAFile": "/ca.pem"}}
PER_KEY = {"RequestsPerSecond": 1, "Per": "header", "Header": "x-api-key"}
