"""The intention results shown in the web UI match the sidecars' decisions."""

from __future__ import annotations

import random
from itertools import product
from typing import Any

import msgspec
import pytest
from playwright.async_api import Page, expect

from proxy.authz import compile_policy
from raftstate.model.rows.intention import Intention
from raftstate.model.values.identity import Identity
from tests.support.api.http_api import Node

pytestmark = pytest.mark.asyncio(loop_scope="module")

CASES = 300
NAMES = ("web", "api", "db")
EFFECTS: tuple[dict[str, Any], ...] = (
    {"Action": "allow"},
    {"Action": "deny"},
    {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]},
)
DECIDE = """async ([cases, pairs]) => {
  const { decider, effect } = await import("/ui/assets/intentions/decide.js");
  return cases.map(([rows, otherwise]) => {
    const decide = decider(rows);
    return pairs.map((pair) => { const found = decide(...pair); return found ? effect(found) : otherwise; });
  });
}"""


def some(rng: random.Random) -> list[dict[str, Any]]:
    """Return a few intentions, at most one for each pair."""
    pairs = rng.sample(list(product((*NAMES, "*"), repeat=2)), rng.randrange(7))
    return [{"SourceName": source, "DestinationName": to, **rng.choice(EFFECTS)} for source, to in pairs]


def decided(rows: list[dict[str, Any]], default: str, source: str, destination: str) -> str:
    """Return what a sidecar decides: allow, deny, or requests, which it judges one by one."""
    policy = compile_policy(msgspec.convert(rows, list[Intention]), default == "allow")
    decision = policy.decide(Identity(service=source), destination, "")
    return "requests" if decision.permissions else "allow" if decision.allowed else "deny"


async def test_the_matrix_shows_what_sidecars_decide(empty: Node, page: Page) -> None:
    rng = random.Random(15)
    pairs = list(product(NAMES, repeat=2))
    cases = [(some(rng), rng.choice(("allow", "deny"))) for _ in range(CASES)]
    await page.goto("/ui/intentions")
    for (rows, default), shown in zip(cases, await page.evaluate(DECIDE, [cases, pairs]), strict=True):
        assert shown == [decided(rows, default, *pair) for pair in pairs], (rows, default)


async def test_an_intention_for_instances_is_shown_where_it_overrides_a_denial(empty: Node, page: Page) -> None:
    for name in ("web", "api"):
        await empty.put("/v1/agent/service/register", {"Name": name, "ID": f"{name}-1"})
    await empty.put("/v1/connect/intentions/exact?source=web-1&destination=api-1", {"Action": "allow"})
    await empty.put("/v1/connect/intentions/exact?source=web&destination=api", {"Action": "deny"})
    await page.goto("/ui/intentions")
    override = "web (web-1) → api (api-1) takes precedence, and allows the calls"
    await page.get_by_role("button", name=override).click()
    await expect(page.get_by_role("dialog")).to_contain_text(override)
