"""Properties of how external node checks are assigned to agents, for any cluster."""

import random

import pytest

from node.backend.selection.external_checks import (
    CHECKERS_MAX,
    CHECKS,
    INTERNAL_ADDRESSES,
    PING,
    CheckAssigner,
    Checker,
)

OFFERS = [frozenset(one) for one in ((), (CHECKS,), (CHECKS, PING), (CHECKS, PING, INTERNAL_ADDRESSES))]
NEEDS = [frozenset(one) for one in ((), (PING,), (INTERNAL_ADDRESSES,))]


def cluster(rng: random.Random) -> list[Checker]:
    size = rng.choice([1, 2, 5, 100])
    return [Checker(f"host-{n}", rng.choice(OFFERS), is_server=rng.random() < 0.3) for n in range(size)]


@pytest.mark.parametrize("seed", range(20))
def test_the_checker_is_capable_and_a_client_if_possible(seed: int) -> None:
    rng = random.Random(seed)
    checkers = cluster(rng)
    by_name, sharing = {one.node: one for one in checkers}, CheckAssigner(checkers)
    for needs in NEEDS:
        able = [one for one in checkers if CHECKS in one.capabilities and needs <= one.capabilities]
        chosen = sharing.checker_of(f"db-{seed}", needs)
        assert bool(chosen) == bool(able)
        if chosen:
            assert by_name[chosen] in able
            assert by_name[chosen].is_server == all(one.is_server for one in able)


@pytest.mark.parametrize("seed", range(20))
def test_the_order_of_the_agents_changes_nothing(seed: int) -> None:
    rng = random.Random(seed)
    checkers = cluster(rng)
    mixed = rng.sample(checkers, len(checkers))
    nodes = [f"db-{n}" for n in range(50)]
    assert [CheckAssigner(checkers).checker_of(node) for node in nodes] == [
        CheckAssigner(mixed).checker_of(node) for node in nodes
    ]


@pytest.mark.parametrize("seed", range(20))
def test_when_an_agent_is_gone_only_its_checks_move(seed: int) -> None:
    rng = random.Random(seed)
    checkers = [Checker(f"host-{n}", frozenset((CHECKS,))) for n in range(rng.randint(2, CHECKERS_MAX))]
    gone = rng.choice(checkers)
    before, after = CheckAssigner(checkers), CheckAssigner([one for one in checkers if one != gone])
    for node in (f"db-{n}" for n in range(200)):
        assert before.checker_of(node) in (gone.node, after.checker_of(node))


def test_checks_are_spread_evenly_and_over_a_subset_of_a_large_cluster() -> None:
    sharing = CheckAssigner([Checker(f"host-{n}", frozenset((CHECKS,))) for n in range(1000)])
    shares: dict[str, int] = {}
    for n in range(960):
        agent = sharing.checker_of(f"db-{n}")
        shares[agent] = shares.get(agent, 0) + 1
    assert len(shares) == CHECKERS_MAX
    assert 10 < min(shares.values()) <= max(shares.values()) < 70
