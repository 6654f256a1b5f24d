"""The plugins of the test tiers and the gate, tried on a small project."""

import subprocess
import sys
from pathlib import Path

import pytest

from cli.compiled import ROOT
from tests.tiers import costs, full
from tests.tiers.parts import GATE, Part

PLUGINS = ("xdist", *(f"tests.tiers.{name}" for name in ("selection", "shares", "meter", "progress")))
TESTS = """
import pytest

def test_plain(): pass

def test_listed(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.external
def test_external(): pytest.skip("needs a program")
"""
BUSY = """
import time
from tests.tiers import costs

costs.UNLISTED_CPU_S_MAX = 0.2

def test_busy():
    end_s = time.process_time() + 0.3
    while time.process_time() < end_s:
        pass
"""
LOGGING = """
import os, pathlib, signal, pytest
from tests.support.downloads import DownloadFailed

@pytest.mark.slow
def test_it():
    with open("build/log", "a") as log:
        log.write("{name}")
    assert not pathlib.Path("build/{name}-fails").exists()
    if pathlib.Path("build/{name}-is-offline").exists():
        raise DownloadFailed
    if pathlib.Path("build/{name}-interrupts").exists():
        os.kill(os.getppid(), signal.SIGINT)
        signal.pause()
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", " ".join(f"-p {name}" for name in PLUGINS))
    monkeypatch.delenv("CI", raising=False)
    write("pytest.ini", "")
    write(costs.TABLE, "1.0 tests/test_a.py::test_listed\n")
    write("tests/test_a.py", TESTS)
    write("tests/hosts/test_b.py", "def test_host(): pass")


def write(name: str, text: str) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def run(*arguments: str) -> str:
    command = [sys.executable, "-P", "-m", "pytest", "-q", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def outcome(*arguments: str) -> str:
    return run(*arguments).splitlines()[-1].partition(" in ")[0]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), "1 passed"),
        (("--tier", "merge"), "1 passed"),
        (("--all",), "4 passed, 1 skipped"),
        (("tests/test_a.py",), "3 passed, 1 skipped"),
        (("-m", "root"), "1 passed, 4 deselected"),
    ],
)
def test_selection(arguments, expected):
    assert outcome(*arguments) == expected


def test_a_skip_fails_in_ci(monkeypatch):
    monkeypatch.setenv("CI", "1")
    assert outcome("--tier", "full") == "1 failed, 2 passed"


def test_each_file_of_the_quick_tier_is_imported_by_one_worker():
    for name in "cde":
        write(f"tests/test_{name}.py", f"with open('log', 'a') as log: log.write('{name}')\ndef test_it(): pass")
    assert outcome("-n", "2") == "4 passed"
    assert sorted(Path("log").read_text()) == ["c", "d", "e"]


def test_an_expensive_test_fails_until_its_cost_is_recorded():
    write("tests/test_busy.py", BUSY)
    assert "pytest --record-costs tests/test_busy.py" in run()
    assert outcome("--record-costs", "tests/test_busy.py") == "1 passed"
    table = costs.read(Path())
    assert table.pop("tests/test_busy.py::test_busy") >= 0.3
    assert table == {"tests/test_a.py::test_listed": 1.0}
    assert outcome("--tier", "merge") == "2 passed"


def test_recording_removes_the_rows_of_tests_that_are_gone_or_marked():
    tests = ("tests/test_a.py::test_slow", "tests/test_a.py::test_gone", "tests/test_gone.py::test_a")
    costs.write(Path(), dict.fromkeys(tests, 1.0))
    run("--record-costs", "-k", "slow")
    assert costs.read(Path()) == {}


def commit() -> None:
    subprocess.run(["git", "add", "."], check=True)
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    subprocess.run(["git", *identity, "commit", "-q", "--allow-empty", "-m", "change"], check=True)


@pytest.fixture
def run_gate():
    """Runs a gate with the command c, and the test files x and y. Returns its exit code, and what has run."""
    unit = next(part for part in GATE if part.name == "unit")
    parts = [Part("command", command="printf c >>build/log", is_background=True), unit._replace(workers=1)]

    def run(*arguments, problems=()):
        write("build/log", "")
        for name in problems:
            write(f"build/{name}", "")
        try:
            return full.main(arguments, parts, Path.cwd()), "".join(sorted(Path("build/log").read_text()))
        finally:
            for name in problems:
                Path("build", name).unlink()

    for name in "xy":
        write(f"tests/unit/test_{name}.py", LOGGING.format(name=name))
    write(".gitignore", "build\n__pycache__\n.pytest_cache\n")
    subprocess.run(["git", "init", "-q"], check=True)
    commit()
    return run


def test_a_test_that_fails_once_keeps_the_gate_red_until_the_source_changes(run_gate, capsys):
    assert run_gate(problems=["y-fails"]) == (1, "cxy")
    assert run_gate() == (1, "")
    assert run_gate("unit") == (1, "y")
    assert run_gate("--failed") == (1, "")
    assert run_gate("--status") == (1, "")
    assert "another run has passed, which does not count" in capsys.readouterr().out
    write("fix.py", "")
    assert run_gate("--revision") == (0, "")
    assert "+" in capsys.readouterr().out, "an untracked file is a change"
    assert run_gate("--failed") == (0, "xy")
    output = capsys.readouterr().out
    assert "ran before the last change" in output
    assert "tests/unit/test_y.py::test_it" in output.partition("unit has failed at")[2]
    assert run_gate() == (0, "c")
    assert run_gate("command") == (0, "c")


def test_a_part_resumes_after_a_failed_download_or_an_interruption(run_gate):
    assert run_gate(problems=["y-is-offline"]) == (1, "cxy")
    with pytest.raises(KeyboardInterrupt):
        run_gate(problems=["y-interrupts"])
    assert run_gate() == (0, "y")
    assert run_gate() == (0, "")


def test_a_failure_before_an_interruption_stays(run_gate):
    with pytest.raises(KeyboardInterrupt):
        run_gate("unit", problems=["x-fails", "y-interrupts"])
    assert run_gate("unit") == (1, "xy")
