"""Turns a seed into a sequence of steps."""

from collections.abc import Callable

from tests.support.consul.differential.acl_steps import grant, guarded
from tests.support.consul.differential.catalog_steps import (
    agent_read,
    agent_write,
    catalog_read,
    catalog_txn,
    catalog_write,
    dns,
    prepared_query,
    service_check,
)
from tests.support.consul.differential.key_steps import expiry, kv_read, kv_txn, kv_write, session
from tests.support.consul.differential.mesh_steps import chain, entry, gateway, intention
from tests.support.consul.differential.steps import Choices, Step, with_parameter

AREAS: dict[str, tuple[Callable[[Choices], Step], ...]] = {
    "kv": (kv_write, kv_write, kv_read, kv_txn, session),
    "sessions": (session, session, session, kv_write, kv_write, catalog_write, agent_write, agent_write, kv_read),
    "catalog": (catalog_write, catalog_read),
    "txn": (catalog_write, catalog_txn, catalog_txn, catalog_read, session),
    "agent": (agent_write, agent_write, agent_write, agent_read, catalog_read, guarded),
    "queries": (catalog_write, catalog_write, prepared_query, prepared_query, prepared_query, session, dns),
    "dns": (catalog_write, agent_write, dns, dns),
    "entries": (entry, entry, chain),
    "intentions": (intention,),
    "service checks": (service_check, service_check, service_check, catalog_txn),
    "gateways": (gateway, gateway, gateway, catalog_write, entry),
}
GRANTS = {"service checks": 20}
"""The areas whose few kinds of step must meet many combinations of permissions."""
EXPIRY_EVERY = 23
"""One in so many sequences ends with an expired token, for which it may wait a minute."""


def area_of(seed: int, *, is_old: bool) -> str:
    areas = [area for area in AREAS if area != "gateways" or not is_old]
    return areas[seed // 2 % len(areas)]


def sequence(seed: int, *, is_old: bool) -> list[Step]:
    """Return a seed's steps. Consecutive seeds cover all areas, and odd ones use a generated token."""
    draw = Choices(seed, is_old=is_old)
    area = area_of(seed, is_old=is_old)

    def some_steps(count: int) -> list[Step]:
        return [_with_read_mode(draw, draw.choice(AREAS[area])(draw)) for _ in range(count)]

    steps = some_steps(draw.randint(30, 100))
    if seed % 2:
        steps = [step._replace(is_limited=True) for step in steps]
        for _ in range(GRANTS.get(area) or draw.randint(1, 3)):
            steps.insert(draw.randrange(len(steps)), grant(draw, draw.pick("token", "role")))
        fixtures = [step for step in some_steps(35) if step.method in ("PUT", "POST")]
        steps = [grant(draw, "token"), grant(draw, "role"), *fixtures, *steps]
    if area == "sessions":
        steps.insert(draw.randrange(len(steps)), expiry(draw))
    if seed % EXPIRY_EVERY == EXPIRY_EVERY - 1:
        steps += [step._replace(is_expired=True) for step in some_steps(30) if step.method != "DNS"]
    return steps


def _with_read_mode(draw: Choices, step: Step) -> Step:
    mode = draw.pick("", "", "consistent", "stale", "cached")
    if step.method != "GET" or step.path.startswith("agent") or not mode:
        return step
    return step._replace(path=with_parameter(step.path, mode))
