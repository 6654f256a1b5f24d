"""Other programs get from Lictor what they got from Consul, except for the deliberate differences."""

import os
from pathlib import Path

import pytest

from tests.support.consul.outputs.comparison import Subject, compare, subjects
from tests.support.nodes.processes import need


@pytest.mark.external
@pytest.mark.parametrize("subject", subjects(), ids=lambda subject: subject.name)
def test_no_difference_is_outside_the_table(subject: Subject, tmp_path: Path) -> None:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    found = compare(subject, consul, tmp_path)
    assert not found, "\n".join([*found, f"The recordings are in {tmp_path}"])
