"""No test is left out of the gate, and the first two tiers stay within their budgets."""

import json
import re
import subprocess
import sys

import pytest

from cli.compiled import ROOT
from tests.tiers import costs
from tests.tiers.parts import GATE, part_of
from tests.tiers.rules import BUDGETS_S, FULL_MARKERS, MARKED_LAYERS, Tier, layer_of, must_be_listed, tier_of
from tests.tiers.selection import may_have_quick_tests

COSTS = costs.read(ROOT)
Inventory = dict[str, set[str]]


@pytest.fixture(scope="module")
def inventory(tmp_path_factory: pytest.TempPathFactory) -> Inventory:
    """Every test, with its markers."""
    pytest.importorskip("playwright", reason="collecting every test needs: packaging/install --all-tests")
    path = tmp_path_factory.mktemp("tiers") / "inventory.json"
    command = [sys.executable, "-m", "tests.tiers.inventory", str(path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return {test: set(markers) for test, markers in json.loads(path.read_text()).items()}


def in_tier(inventory: Inventory, tier: Tier) -> list[str]:
    return [
        test
        for test, markers in inventory.items()
        if tier_of(test, markers, is_listed=costs.function_of(test) in COSTS) == tier
    ]


def test_every_file_belongs_to_a_part_of_the_gate_and_every_part_has_files() -> None:
    files = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]
    assert [file for file in files if not part_of(file)] == [], "add these to tests/tiers/parts.py"
    assert {part for part in GATE if part.files} == set(map(part_of, files))


def test_the_gate_has_no_new_seeds() -> None:
    seeded = [part for part in GATE if "--seeds" in part.command]
    assert seeded
    assert [part.name for part in seeded if not re.search(r"--start \d", part.command)] == []


def test_the_first_two_tiers_find_their_tests(inventory: Inventory) -> None:
    quick = {costs.file_of(test) for test in in_tier(inventory, Tier.QUICK)}
    hidden = [file for file in quick if not may_have_quick_tests(file, (ROOT / file).read_text())]
    assert hidden == [], "the quick tier does not collect these files"
    for test in (test for test, markers in inventory.items() if "smoke" in markers):
        assert inventory[test] & FULL_MARKERS.keys(), f"{test} is a smoke test, and so needs a marker such as slow"


def test_every_file_with_tests_is_collected(inventory: Inventory) -> None:
    files = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")}
    assert files == set(map(costs.file_of, inventory))


def test_every_expensive_layer_has_a_smoke_test(inventory: Inventory) -> None:
    assert {layer_of(test) for test, markers in inventory.items() if "smoke" in markers} >= MARKED_LAYERS.keys()


@pytest.mark.parametrize("tier", BUDGETS_S)
def test_a_tier_is_within_its_budget(inventory: Inventory, tier: Tier) -> None:
    total_s = costs.total_s(in_tier(inventory, tier), COSTS)
    assert total_s <= BUDGETS_S[tier], "make tests cheaper, or mark some slow; see TESTING.md"


def test_the_table_of_costs_is_current(inventory: Inventory) -> None:
    advice = "run pytest --record-costs on the files of these tests"
    required = {costs.function_of(test) for test, markers in inventory.items() if must_be_listed(test, markers)}
    assert sorted(required - COSTS.keys()) == [], advice
    possible = map(costs.function_of, in_tier(inventory, Tier.QUICK) + in_tier(inventory, Tier.MERGE))
    assert sorted(COSTS.keys() - set(possible)) == [], advice


@pytest.mark.slow
def test_pytest_prints_its_help() -> None:
    assert "--tier" in subprocess.check_output([sys.executable, "-m", "pytest", "--help"], cwd=ROOT, text=True)
