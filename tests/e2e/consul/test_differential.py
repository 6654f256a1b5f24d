"""Generated sequences get Consul's results, except for the deliberate differences."""

import os
from pathlib import Path

import pytest

from tests.support.consul.differential.agents import comparison
from tests.support.consul.differential.sequences import AREAS, sequence
from tests.support.consul.differential.steps import Step
from tests.support.nodes.dev_agent import LICTOR
from tests.support.nodes.processes import need


@pytest.mark.external
def test_no_difference_is_outside_the_table(tmp_path: Path) -> None:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    with comparison(tmp_path, [consul]) as products:
        for seed in range(2 * len(AREAS)):
            found = products.play(sequence(seed, is_old=products.lictor.is_old))
            assert not found, f"seed {seed}: {products.shrink(found[0], 30)}"


@pytest.mark.slow
def test_the_table_accepts_lictors_own_answers(tmp_path: Path) -> None:
    """These sequences also have what Consul 1.7 lacks."""
    with comparison(tmp_path, LICTOR) as products:
        for seed in range(2 * len(AREAS)):
            found = products.play(sequence(seed, is_old=False))
            assert not found, f"seed {seed}: {products.shrink(found[0], 30)}"


@pytest.mark.slow
def test_a_difference_from_the_last_release_is_found_and_shrunk(tmp_path: Path) -> None:
    version = Step("version", "GET", "agent/version")
    with comparison(tmp_path) as products:
        found = products.play([*(Step("kv put", "PUT", f"kv/{key}", "x") for key in "abc"), version])
        assert {difference.steps[-1] for difference in found} == {version}
        assert products.shrink(found[0], 30).steps == (version,)
