"""The table of recorded costs, ``costs.txt``. Budgets are checked against it, so a busy machine cannot fail them."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

TABLE = "tests/tiers/costs.txt"
HEADER = """\
# Seconds of one core that a test function takes with all its parameters. The quick tier leaves these tests out,
# unless they are marked `quick`. To update the rows of a file, run: pytest --record-costs FILE
"""
TEST_S_MAX = 0.1
FUNCTION_S_MAX = 1.5
SHARED_FIXTURES_S_MAX = 0.25
UNLISTED_S = 0.016
"""What a budget charges for each test without a row, which is their average."""
UNLISTED_CPU_S_MAX = 5.0
"""A test without a row fails above this. The margin allows for slower machines and cold caches."""


def function_of(test: str) -> str:
    """Return a test's ID without its parameters."""
    return test.partition("[")[0]


def file_of(test: str) -> str:
    return test.partition("::")[0]


def deserves_row(tests_s: Sequence[float]) -> bool:
    """Return whether a function is too expensive for the quick tier, given the cost of each of its parameters."""
    return sum(tests_s) > min(TEST_S_MAX * len(tests_s), FUNCTION_S_MAX)


def read(root: Path) -> dict[str, float]:
    """Return the cost of each listed test function."""
    path = root / TABLE
    lines = path.read_text().splitlines() if path.exists() else []
    rows = (line.split() for line in lines if line.strip() and not line.startswith("#"))
    return {function: float(cost) for cost, function in rows}


def write(root: Path, costs: Mapping[str, float]) -> None:
    rows = (f"{costs[function]:6.1f} {function}\n" for function in sorted(costs))
    (root / TABLE).write_text(HEADER + "".join(rows))


def total_s(tests: Iterable[str], costs: Mapping[str, float]) -> float:
    """Return what a budget charges for these tests."""
    functions = [function_of(test) for test in tests]
    listed_s = sum(costs[function] for function in costs.keys() & functions)
    unlisted = sum(function not in costs for function in functions)
    return listed_s + unlisted * UNLISTED_S
