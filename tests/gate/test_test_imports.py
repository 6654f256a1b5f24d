"""No test imports another. What they share belongs in `tests.support`."""

import re

from cli.compiled import ROOT

IMPORT = re.compile(
    r"^ *(?:import tests\S*\.test_|from tests\S*\.test_|from tests\S* import (?:\([^)]*|.*)\btest_)", re.MULTILINE
)
TESTS_OF_TESTS = {
    "tests/gate/test_advice.py": "it checks that other tests run every advised command",
    "tests/unit/node/test_new_table.py": "it checks that the tests of the state's laws cover a new table",
    "tests/unit/raftstate/state/test_planted_bugs.py": "it checks that other tests fail with a bug",
}


def test_only_tests_of_tests_import_a_test() -> None:
    files = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("benchmarks/**/*.py")]
    importers = {file.relative_to(ROOT).as_posix() for file in files if IMPORT.search(file.read_text())}
    assert importers == TESTS_OF_TESTS.keys()
