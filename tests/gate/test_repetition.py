"""The search's repetitions."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tiers.repeat import ROOT, in_process_files

RARE_FAILURE = """
import itertools
import pytest

runs = itertools.count(1)

@pytest.fixture(scope="module")
def cluster():
    return {"run": next(runs)}

def test_first(cluster):
    assert "used" not in cluster
    cluster["used"] = True

def test_second(cluster):
    print("output of run", cluster["run"])
    assert cluster["used"] and cluster["run"] != 3
"""


@pytest.mark.slow
def test_a_file_is_repeated_in_one_process_with_fresh_fixtures(tmp_path: Path) -> None:
    (tmp_path / "test_rare.py").write_text(RARE_FAILURE)
    options = ["-p", "tests.tiers.repetition", "--repeat-minutes=1", "-x", "--tb=short", f"--rootdir={tmp_path}"]
    command = [sys.executable, "-m", "pytest", *options, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "1 failed, 5 passed" in done.stdout
    assert "1 failures of test_rare.py::test_second" in done.stdout
    assert [line for line in done.stdout.splitlines() if line.startswith("output of")] == ["output of run 3"]


def test_the_files_whose_nodes_run_in_their_own_process_are_repeated() -> None:
    files = in_process_files()
    assert {"tests/security/test_federation_outage.py", "tests/e2e/servers/test_node_cluster.py"} <= set(files)
    assert not {"tests/ui/test_failover.py", "tests/e2e/upgrades/test_rollback.py"} & set(files)
