"""No row of the tables of differences excuses a fault beside it, and generated sequences reach rare calls."""

import os
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.support.consul.differential.agents import comparison
from tests.support.consul.differential.comparison import Comparison
from tests.support.consul.differential.planted import (
    IN_DELIBERATE,
    IN_INTENDED,
    IN_OLD_CONSUL,
    Planted,
    node_reveals_service_checks,
    put,
)
from tests.support.consul.differential.sequences import area_of, sequence
from tests.support.nodes.dev_agent import LICTOR
from tests.support.nodes.processes import need


def problems(products: Comparison, cases: Iterable[Planted]) -> list[str]:
    """Each case must pass as it is, and fail with its fault."""
    found = []
    for case in cases:
        found += [f"{case.row}: {difference}" for difference in products.play(case.steps)]
        with case.in_product(products.lictor):
            if not products.play(case.steps):
                found.append(f"{case.row}: the fault was not reported")
    return found


@pytest.mark.external
def test_beside_consul(tmp_path: Path) -> None:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    with comparison(tmp_path, [consul]) as products:
        old_cases = [case for case in IN_DELIBERATE + IN_OLD_CONSUL if not case.needs_new_consul]
        found = problems(products, old_cases if products.lictor.is_old else IN_DELIBERATE)
    assert not found, "\n".join(found)


@pytest.mark.external
def test_generated_sequences_find_a_fault_in_reading_a_services_check(tmp_path: Path) -> None:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    case = Planted("", [put("txn")._replace(is_limited=True)], node_reveals_service_checks)
    with comparison(tmp_path, [consul]) as products:
        is_old = products.lictor.is_old
        seeds = [seed for seed in range(1, 200, 2) if area_of(seed, is_old=is_old) == "service checks"]
        sequences = (sequence(seed, is_old=is_old) for seed in seeds)
        with case.in_product(products.lictor):
            revealing = next((steps for steps in sequences if products.play(steps)), None)
        assert revealing is not None, "the fault was not reported"
        assert not products.play(revealing)


@pytest.mark.slow
def test_beside_lictor_itself(tmp_path: Path) -> None:
    with comparison(tmp_path, LICTOR) as products:
        found = problems(products, IN_DELIBERATE)
    assert not found, "\n".join(found)


@pytest.mark.slow
def test_beside_the_last_release(tmp_path: Path) -> None:
    with comparison(tmp_path) as products:
        found = problems(products, IN_INTENDED)
    assert not found, "\n".join(found)
