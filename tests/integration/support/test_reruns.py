"""Which failures CI reruns, tried on small projects that use this suite's ``conftest.py``."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from cli.compiled import ROOT
from tests.support.reruns import RERUNS_MAX, Failure, main, reason_not_to_rerun

FLAKY = """
from pathlib import Path

def test_flaky():
    first = not Path("ran").exists()
    Path("ran").touch()
    assert not first, "bad luck"
"""
LEAKING = """
import subprocess

kept = []

def test_leaks():
    kept.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))  # exits together with pytest

def test_innocent():
    pass
"""
UNREAPED = """
import gc, os, subprocess

def test_forgets_its_process():
    gc.disable()
    process = subprocess.Popen(["true"])
    process.cycle = process
    os.waitpid(process.pid, 0)  # no zombie remains, but the object warns when it is freed
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p xdist -p tests.support.selection")
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    Path("pytest.ini").touch()
    shutil.copy(ROOT / "tests" / "conftest.py", "conftest.py")


def run(files: dict[str, str], *options: str) -> int:
    for name, source in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(source)
    return main([sys.executable, "-m", "pytest", *options, "tests"])


def test_a_test_that_passes_on_the_rerun_is_reported_as_flaky(capfd: pytest.CaptureFixture[str]) -> None:
    assert run({"tests/e2e/test_a.py": FLAKY}, "-n", "1") == 0
    (line,) = (line for line in capfd.readouterr().out.splitlines() if line.startswith("FLAKY TEST: "))
    assert "tests/e2e/test_a.py::test_flaky" in line
    assert "bad luck" in line


@pytest.mark.parametrize(
    ("files", "options", "output"),
    [
        ({"tests/e2e/test_a.py": "def test_broken(): assert False"}, (), "Rerunning"),
        ({"tests/chaos/test_a.py": FLAKY}, (), "No rerun: tests/chaos/test_a.py::test_flaky must pass"),
        ({"tests/e2e/test_a.py": LEAKING}, ("-n", "1"), "No rerun: tests/e2e/test_a.py leaked a process"),
        ({"tests/test_a.py": FLAKY, "tests/test_b.py": "import missing"}, ("-n", "1"), "No rerun: the run did not"),
    ],
    ids=["broken", "chaos", "leak", "collection"],
)
def test_real_failures_fail_the_run(
    files: dict[str, str], options: tuple[str, ...], output: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(files, *options) != 0
    printed = capfd.readouterr().out
    assert output in printed
    assert "FLAKY TEST" not in printed


def test_a_forgotten_process_fails_its_own_file_and_not_the_next(capfd: pytest.CaptureFixture[str]) -> None:
    files = {"tests/test_a.py": UNREAPED, "tests/test_b.py": "import gc\ndef test_innocent(): gc.collect()"}
    run(files, "-W", "error::ResourceWarning", "-W", "error::pytest.PytestUnraisableExceptionWarning")
    printed = capfd.readouterr().out
    assert "ERROR tests/test_a.py::test_forgets_its_process" in printed
    assert "test_innocent" not in printed


def test_a_command_that_fails_before_pytest_starts_fails_the_run() -> None:
    assert main(["false"]) == 1
    assert main(["true"]) == 0


@pytest.mark.parametrize("layer", ["chaos", "security", "simulation", "soak"])
def test_one_failure_in_a_strict_layer_prevents_all_reruns(layer: str) -> None:
    assert (ROOT / "tests" / layer).is_dir()
    assert reason_not_to_rerun([Failure("tests/e2e/test_a.py::test"), Failure(f"tests/{layer}/test_b.py::test")])


def test_only_a_few_failures_are_rerun() -> None:
    failures = [Failure(f"tests/unit/test_a.py::test_{number}") for number in range(RERUNS_MAX + 1)]
    assert reason_not_to_rerun(failures[1:]) == ""
    assert "at most" in reason_not_to_rerun(failures)
