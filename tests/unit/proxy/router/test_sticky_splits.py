"""From a splitter's ``Sticky`` to the subset that a user gets."""

import random
from typing import Any

import pytest

from proxy.clusters.balancer import Balancer
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.router.routes import Routing
from raftstate.entries import BadEntry, check_entry, compile_plan

USERS = [f"10.0.{number // 250}.{number % 250}" for number in range(500)]


def splitter(weight: int, sticky: Any) -> dict[str, Any]:
    splits = [{"Weight": 100 - weight}, {"Weight": weight, "Service": "next"}]
    return check_entry("service-splitter", "api", {"Splits": splits, "Sticky": sticky})


def canary_users(weight: int, sticky: Any, seed: int, service: str = "api") -> set[str]:
    splitters = {"api": splitter(weight, sticky), "outer": {"Splits": [{"Weight": 100, "Service": "api"}]}}
    plan = compile_plan(
        service, lambda kind, name: splitters.get(name) if kind == "service-splitter" else None, "dc1"
    )
    routing = Routing(plan, {id: Balancer(random.random) for id in plan.targets}, random.Random(seed).random)

    def service_of(user: str) -> str:
        headers = headers_of([(b"cookie", f"visit={seed}; session={user}".encode()), (b"x-user", user.encode())])
        return routing.request(RequestView(b"GET", b"/", headers), user).service

    return {user for user in USERS if service_of(user) == "next"}


@pytest.mark.parametrize("sticky", [{"Cookie": "session"}, {"Header": "X-User"}, {"SourceIP": True}])
@pytest.mark.parametrize("service", ["api", "outer"])
def test_a_rising_weight_only_adds_users(sticky: Any, service: str) -> None:
    before: set[str] = set()
    for weight in (0, 5, 25, 50, 100):
        users = canary_users(weight, sticky, seed=weight, service=service)
        assert users >= before
        assert 100 * len(users) / len(USERS) == pytest.approx(weight, abs=6)
        before = users


@pytest.mark.parametrize("sticky", [None, {"Cookie": "absent"}, {"Header": "absent"}])
def test_requests_that_identify_no_user_are_split_at_random(sticky: Any) -> None:
    assert canary_users(50, sticky, seed=1) != canary_users(50, sticky, seed=2)


@pytest.mark.parametrize("sticky", [{"SourceIP": False}, {"Cookie": "a", "Header": "b"}, {"Cookie": "a b"}, "cookie"])
def test_it_names_exactly_one_thing(sticky: Any) -> None:
    with pytest.raises(BadEntry, match="Sticky"):
        splitter(5, sticky)
