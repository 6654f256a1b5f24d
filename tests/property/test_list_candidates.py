"""Selecting a list's rows by a token's names and prefixes gives what checking each row gives."""

import random
from collections.abc import Callable
from itertools import product
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node.backend.acl import readable
from node.backend.acl.candidates import RULES_MAX, Column, Columns, readable_bounds
from node.backend.acl.queries import QUERIES
from node.backend.acl.readable import Rule
from node.backend.fairness.pages import Page, PagedRows, join_pages
from raftstate.acl import DENY, READ, WRITE, Authorizer
from raftstate.acl.authorizer import compile_rules
from raftstate.acl.rules import Rule as AclRule
from raftstate.entries import KINDS
from raftstate.model.rows.catalog import Check, InstanceHealth, Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import KVEntry

CHARACTERS = "ab/*\0\U0010ffff"
"""With the lowest and the highest one, where the ranges have their special cases."""
NAMES = ["".join(letters) for length in range(4) for letters in product(CHARACTERS, repeat=length)]
SHORT_NAMES = [name for name in NAMES if len(name) < 3]
ACCESS = (DENY, READ, READ, WRITE)
TOKENS = 40
ROWS = 120
Draw = Callable[[], str]


def generated_token(chance: random.Random) -> Authorizer:
    rules = [AclRule("mesh", "", False, chance.choice(ACCESS))]
    for resource in ("key", "node", "service", "session"):
        for _ in range(chance.randrange(7)):
            name = "" if chance.random() < 0.15 else chance.choice(SHORT_NAMES)
            intentions = chance.choice((None, None, *ACCESS)) if resource == "service" else None
            rules.append(AclRule(resource, name, chance.random() < 0.6, chance.choice(ACCESS), intentions))
    return compile_rules(rules, chance.choice((DENY, DENY, WRITE)))


def intention(name: Draw) -> Intention:
    return Intention(
        source_name=name(),
        destination_name=name(),
        source_service=name()[2:],
        destination_service=name()[2:],
        source_peer=name()[2:],
        action="allow",
    )


def health(name: Draw) -> InstanceHealth:
    node = Node(node=name(), address="10.0.0.1")
    return InstanceHealth(node, ServiceInstance(node=node.node, id="id", service=name()), ())


def entry(name: Draw) -> dict[str, str]:
    kinds = [*KINDS, "unknown", "service-defaults", "service-intentions"]
    return {"Kind": kinds[NAMES.index(name()) % len(kinds)], "Name": name()}


ROW_OF: dict[str, Callable[[Draw], Any]] = {
    "kv.keys": lambda name: name(),
    "kv.list": lambda name: KVEntry(key=name(), lock_index=0, flags=0, value=b""),
    "catalog.nodes": lambda name: Node(node=name(), address="10.0.0.1"),
    "session.list": lambda name: {"Node": name()},
    "health.state": lambda name: Check(node=name(), check_id="up", name="up", service_name=name()[:2]),
    "health.service": health,
    "health.connect": health,
    "intentions.list": intention,
    "config.list": entry,
}


def rule_of(query: str) -> Rule:
    rule = QUERIES[query].rule
    assert isinstance(rule, Rule)
    return rule


async def paged(rows: list[Any], size: int) -> PagedRows:
    return await join_pages([Page(rows[start : start + size]) for start in range(0, len(rows), size)])


def test_the_ranges_have_exactly_the_readable_names() -> None:
    chance = random.Random(1)
    for _ in range(TOKENS):
        token = generated_token(chance)
        bounds = readable_bounds(token, Column("key", str, exempt=("a*",)))
        within = [name for name in NAMES if sum(bound <= name for bound in bounds) % 2]
        assert within == [name for name in NAMES if name == "a*" or token.allows("key", name, READ)]


@pytest.mark.parametrize("form", ["model", "builtins", "sorted"])
@pytest.mark.parametrize("query", ROW_OF)
async def test_a_selected_list_equals_a_filtered_one(query: str, form: str) -> None:
    chance = random.Random(query + form)
    rule = rule_of(query)
    assert rule.rows is not None
    assert rule.columns is not None
    rows = [ROW_OF[query](lambda: chance.choice(chance.choice((NAMES, SHORT_NAMES)))) for _ in range(ROWS)]
    if form == "builtins":
        rows = msgspec.to_builtins(rows)
    elif form == "sorted":
        rows.sort(key=rule.columns.columns[0].name_of)
    whole = await paged(rows, chance.choice((7, 30, 59)))
    partial_results = 0
    for _ in range(TOKENS):
        token = generated_token(chance)
        params = {"service": "a"}
        expected = list(filter(rule.rows(token, params), rows))
        assert await rule.visible_rows(token, params, whole) == expected
        partial_results += 0 < len(expected) < len(rows)
    assert partial_results >= 5


def test_selected_service_names_equal_filtered_ones() -> None:
    chance = random.Random(1)
    select = readable.SERVICE_NAMES.value
    assert select is not None
    for number in range(TOKENS):
        token = generated_token(chance)
        names = chance.sample(NAMES, 5 * number)
        tags = {name: [name] for name in (sorted(names) if number % 2 else names)}
        expected = [item for item in tags.items() if token.allows("service", item[0], READ)]
        assert list(select(token, {}, tags).items()) == expected


async def test_a_wrong_selection_hides_rows_and_never_reveals_one() -> None:
    chance = random.Random(1)
    wrong = replace(readable.KEYS, columns=Columns((Column("node", lambda key: key[::-1]),)))
    whole = await paged(NAMES, 50)
    hidden = 0
    for _ in range(TOKENS):
        token = generated_token(chance)
        allowed = {name for name in NAMES if token.allows("key", name, READ)}
        found = set(await wrong.visible_rows(token, {}, whole))
        assert found <= allowed
        hidden += len(allowed - found)
    assert hidden


@pytest.mark.parametrize(
    ("query", "row_of"),
    [
        ("kv.keys", str),
        ("health.state", lambda name: {"Node": "host", "ServiceName": name}),
        ("intentions.list", lambda name: {"SourceName": name, "DestinationName": "other"}),
        ("intentions.list", lambda name: {"SourceName": "other", "DestinationName": name}),
        ("config.list", lambda name: {"Kind": "service-router", "Name": name}),
        ("config.list", lambda name: {"Kind": "service-intentions", "Name": name}),
    ],
)
async def test_only_the_rows_with_a_tokens_names_are_checked(query: str, row_of: Callable[[str], Any]) -> None:
    rules = [AclRule("node", "", True, READ)]
    for resource in ("key", "service"):
        rules += [AclRule(resource, "5", True, READ), AclRule(resource, "50", True, DENY)]
    checked: list[Any] = []
    recording = replace(rule_of(query), rows=lambda token, params: checked.append)
    rows = [row_of(str(number)) for number in range(200)]
    await recording.visible_rows(compile_rules(rules, DENY), {}, await paged(rows, 30))
    assert checked == [rows[5], *rows[51:60]]


async def test_a_token_with_very_many_rules_gets_its_rows_too() -> None:
    keys = [f"{number:05}" for number in range(10 * RULES_MAX)]
    whole = await paged(keys, 128)
    for count in (RULES_MAX, RULES_MAX + 1):
        allowed = keys[: 2 * count : 2]
        token = compile_rules([AclRule("key", key, False, READ) for key in allowed], DENY)
        assert await readable.KEYS.visible_rows(token, {}, whole) == allowed
