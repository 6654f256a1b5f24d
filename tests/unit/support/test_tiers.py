"""The rules of the test tiers."""

import pytest

from tests.support.downloads import DownloadFailed, require_success
from tests.tiers import costs, results
from tests.tiers.parts import part_of
from tests.tiers.results import Run
from tests.tiers.rules import Tier, tier_of
from tests.tiers.selection import may_have_quick_tests
from tests.tiers.shares import divide


@pytest.mark.parametrize(
    ("layer", "markers", "is_listed", "tier"),
    [
        ("unit", set(), False, Tier.QUICK),
        ("unit", set(), True, Tier.MERGE),
        ("unit", {"slow"}, False, Tier.FULL),
        ("e2e", set(), False, Tier.MERGE),
        ("e2e", {"quick"}, True, Tier.QUICK),
        ("e2e", {"quick", "external"}, True, Tier.FULL),
        ("hosts", set(), False, Tier.FULL),
        ("hosts", {"smoke", "root"}, True, Tier.MERGE),
    ],
)
def test_the_tier_of_a_test(layer, markers, is_listed, tier):
    assert tier_of(f"tests/{layer}/test_a.py::test_b", markers, is_listed=is_listed) == tier


@pytest.mark.parametrize(
    ("layer", "source", "is_collected"),
    [
        ("unit", "@pytest.mark.slow\ndef test_a(): ...", True),
        ("unit", "pytestmark = pytest.mark.slow", False),
        ("unit", "pytestmark = [\n    pytest.mark.timeout(9),\n    pytest.mark.root,\n]", False),
        ("unit", "pytestmark = [pytest.mark.timeout(9)]\n@pytest.mark.slow\ndef test_a(): ...", True),
        ("e2e", "def test_a(): ...", False),
        ("e2e", "@pytest.mark.quick\ndef test_a(): ...", True),
    ],
)
def test_which_files_the_quick_tier_imports(layer, source, is_collected):
    assert may_have_quick_tests(f"tests/{layer}/test_a.py", source) == is_collected


def test_a_budget_charges_a_listed_function_once_and_every_other_test():
    tests = ["a::listed[1]", "a::listed[2]", "a::other[1]", "a::other[2]"]
    assert costs.total_s(tests, {"a::listed": 3, "a::absent": 50}) == pytest.approx(3 + 2 * costs.UNLISTED_S)


def test_each_file_is_in_one_share_and_the_shares_are_even():
    assert divide({"a": 1, "b": 5, "c": 2, "d": 2}, 2) == [{"b"}, {"a", "c", "d"}]


def test_a_file_belongs_to_the_first_part_that_matches():
    assert part_of("tests/e2e/envoy/test_envoy_jwt.py").name == "envoy"
    assert part_of("tests/e2e/commands/test_something_new.py").name == "commands"
    assert part_of("tests/new_layer/test_a.py") is None


def test_the_table_keeps_every_failure():
    runs = [
        Run("a", "old", "failed", 5, "a.1.log", ["test_x"]),
        Run("a", "new", "stopped", 60, "a.2.log"),
        Run("a", "new", "passed", 1, "a.3.log"),
        Run("b", "old", "failed", 601, "b.1.log"),
        Run("b", "old", "passed", 9, "b.2.log"),
    ]
    assert results.table("abc", runs, "new").splitlines() == [
        "PART  COMMIT  RESULT   TIME",
        "a     new     passed   1:01",
        "b     old     failed   10:01  ran before the last change; another run has passed, which does not count",
        "c     -       not run  -",
        "",
        "a has failed at old. Its log: a.1.log",
        "    test_x",
        "",
        "b has failed at old. Its log: b.1.log",
    ]


def test_only_an_error_of_the_network_is_a_failed_download():
    require_success(0, "Retrying after connection broken by a timeout")
    with pytest.raises(DownloadFailed):
        require_success(1, "Temporary failure in name resolution")
    with pytest.raises(AssertionError):
        require_success(1, "error: incompatible types")
