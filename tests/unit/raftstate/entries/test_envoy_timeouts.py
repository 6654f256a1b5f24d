"""A ``RequestTimeout`` gets a warning only where Envoy's ejection causes a failover, or moves users."""

from typing import Any

import pytest

from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.lint.envoy import differences_in

TIMEOUT = {"RequestTimeout": "1s"}
FAILOVER = {"Failover": {"*": {"Service": "standby"}}}
RESOLVERS = [
    ({}, False),
    ({"LoadBalancer": {"Policy": "round_robin"}}, False),
    ({"LoadBalancer": {"Policy": "maglev"}}, True),
    (FAILOVER, True),
]


def warned_paths(kind: str, entries: dict[tuple[str, str], Any]) -> list[str]:
    entries = {("proxy-defaults", "global"): {"Config": {"protocol": "http"}}, **entries}
    stored = {key: {"Kind": key[0], "Name": key[1], **entry} for key, entry in entries.items()}
    return [path for path, _ in differences_in(kind, "api", entries[kind, "api"], AnyCaseEntries(stored))]


@pytest.mark.parametrize(("resolver", "warns"), RESOLVERS)
def test_the_timeout_of_a_resolver(resolver: dict[str, Any], warns: bool) -> None:
    key = ("service-resolver", "api")
    assert warned_paths("service-resolver", {key: resolver | TIMEOUT}) == ["RequestTimeout"] * warns
    assert warned_paths("service-resolver", {key: resolver}) == []


@pytest.mark.parametrize("service", ["db", "DB", "split", "alias"])
@pytest.mark.parametrize(("resolver", "warns"), RESOLVERS)
def test_the_timeout_of_a_route(resolver: dict[str, Any], warns: bool, service: str) -> None:
    destinations = [TIMEOUT, {"Service": service} | TIMEOUT, {"Service": service}]
    entries: dict[tuple[str, str], Any] = {
        ("service-router", "api"): {"Routes": [{"Destination": item} for item in destinations]},
        ("service-splitter", "split"): {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": "db"}]},
        ("service-resolver", "alias"): {"Redirect": {"Service": "db"}},
        ("service-resolver", "db"): resolver,
    }
    assert warned_paths("service-router", entries) == ["Routes[1].Destination.RequestTimeout"] * warns


def test_a_route_keeps_its_warning_if_the_plan_is_unknown() -> None:
    router = {"Routes": [{"Destination": {"ServiceSubset": "unreadable"} | TIMEOUT}]}
    paths = warned_paths("service-router", {("service-router", "api"): router})
    assert paths == ["Routes[0].Destination.RequestTimeout"]
