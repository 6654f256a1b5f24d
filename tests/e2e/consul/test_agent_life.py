"""Through generated edits, reloads, restarts and full disks, an agent has the services and checks of Consul's."""

import os
from pathlib import Path

import pytest

from tests.support.consul.life.comparison import comparison
from tests.support.consul.life.steps import life
from tests.support.nodes.processes import need

SEEDS = range(10)


@pytest.mark.root
@pytest.mark.external
def test_no_difference_is_outside_the_table(tmp_path: Path) -> None:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    with comparison(tmp_path, [consul]) as products:
        for seed in SEEDS:
            difference = products.play(life(seed))
            assert not difference, f"seed {seed}: {difference}"
