"""Simulating the effect of an intention change on observed calls."""

from __future__ import annotations

from typing import Any

from node.observability.traffic.simulate import changed, simulated
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.traffic.observed import pair


def allow(source: str, destination: str, *matches: HTTPMatch, id: str = "") -> Intention:
    permissions = tuple(Permission("allow", match) for match in matches)
    return Intention(source, destination, id=id, action="" if matches else "allow", permissions=permissions)


def deny(source: str, destination: str) -> Intention:
    return Intention(source, destination, action="deny")


def effects(pairs: list[dict[str, Any]], before: list[Intention], after: list[Intention], **default: bool) -> Any:
    found = simulated(pairs, (before, default.get("was", False)), (after, default.get("will", False)))
    return [(row.source, row.destination, row.effect, *filter(None, (row.method, row.path))) for row in found]


def test_calls_are_denied_or_allowed_and_unused_pairs_are_omitted() -> None:
    pairs = [pair("web", "api"), pair("cart", "api", Calls=0, Refusals=2), pair("web", "db"), pair("x", "y", Calls=0)]
    before = [allow("web", "api"), allow("*", "db")]
    assert effects(pairs, before, [allow("cart", "api"), allow("*", "db")]) == [
        ("web", "api", "cut"),
        ("cart", "api", "allowed"),
    ]
    assert effects(pairs, before, before) == []
    assert effects(pairs, [], [], was=True) == [("web", "api", "cut"), ("web", "db", "cut")], "the default changes"
    assert effects(pairs, before, [deny("web", "*"), *before]) == [], "the exact destination counts first"


def test_requests_are_evaluated_where_they_are_known() -> None:
    known = pair("web", "api", ("GET", "/a"), ("POST", "/a"), ("GET", "/b"))
    narrow = [allow("web", "api", HTTPMatch(path_exact="/a", methods=("GET",)))]
    cut = [("web", "api", "cut", "POST", "/a"), ("web", "api", "cut", "GET", "/b")]
    assert effects([known], [allow("web", "api")], narrow) == cut
    assert effects([known], narrow, [allow("web", "api")]) == [], "none of them was refused"
    partly = pair("web", "api", ("GET", "/b"), ("", ""))
    assert effects([partly], [], narrow) == [("web", "api", "depends")]
    assert effects([pair("web", "api")], [], narrow) == [("web", "api", "depends")]
    headers = [allow("web", "api", HTTPMatch(header=(HeaderMatch("x-key", present=True),)))]
    assert ("web", "api", "depends") in effects([known], [allow("web", "api")], headers)


def test_intentions_on_single_instances_cannot_be_simulated() -> None:
    one = Intention("web-1", "api", source_service="web", action="deny")
    assert effects([pair("web", "api"), pair("cart", "api")], [allow("web", "api")], [allow("web", "api"), one]) == [
        ("web", "api", "depends")
    ]


def test_a_change_replaces_the_intention_of_the_same_pair() -> None:
    held = [allow("web", "api", id="1"), allow("web", "db", id="2"), allow("cart", "api", id="3")]
    assert changed(held, [deny("web", "api")], ["3"]) == [deny("web", "api"), held[1]]
