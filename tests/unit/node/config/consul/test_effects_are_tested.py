"""Each key that is applied or not needed has a row in the comparison with Consul, another test, or a reason."""

import re
from collections import Counter
from pathlib import Path

import tests
from node.config.consul.keys import KEYS
from tests.support.consul.settings.table import RUNS
from tests.support.consul.settings.without_row import ELSEWHERE, UNOBSERVABLE

ROWS = [row for run in RUNS for row in run.rows]
WITH_REASON = [key for keys in UNOBSERVABLE.values() for key in keys.split()]


def test_each_key_is_accounted_for_once() -> None:
    required = [name for name, key in KEYS.items() if key.handling in ("copied", "read", "not needed")]
    assert Counter([*{row.key for row in ROWS}, *ELSEWHERE, *WITH_REASON]) == Counter(required)


def test_an_applied_key_has_a_test_and_not_a_reason() -> None:
    assert [key for key in WITH_REASON if KEYS[key].handling != "not needed"] == []


def test_a_row_tells_its_two_values_apart() -> None:
    """The cache lifetimes are upper bounds, which both values must meet."""
    same = {row.key for row in ROWS if row.values[0] == row.values[1] or row.results[0] == row.results[1]}
    assert same == {"acl.token_ttl", "acl.policy_ttl", "acl.role_ttl"}


def test_each_named_test_exists_and_its_file_sets_the_key() -> None:
    for key, test in ELSEWHERE.items():
        file, _, function = test.partition("::")
        text = (Path(tests.__file__).parent / file).read_text()
        assert re.search(rf"^(async )?def {function}\(", text, re.MULTILINE), key
        assert key.rpartition(".")[2] in text, key
