"""The plugins of the test tiers and the full run, tried on a small project."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cli.compiled import ROOT
from tests.tiers import costs, full
from tests.tiers.parts import PARTS, Part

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
import pathlib, pytest

@pytest.mark.slow
def test_it():
    with open("build/log", "a") as log:
        log.write("{name}")
    assert not pathlib.Path("build/{name}-fails").exists()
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


def test_the_full_run_resumes(capsys):
    modules = next(part for part in PARTS if part.name == "modules")
    parts = [Part("command", command="printf c >>build/log"), modules]

    def run_full(*arguments):
        write("build/log", "")
        code = full.main(arguments, parts, Path.cwd())
        return code, "".join(sorted(Path("build/log").read_text()))

    for name in "xy":
        write(f"tests/unit/test_{name}.py", LOGGING.format(name=name))
    write(".gitignore", "build\n__pycache__\n.pytest_cache\n")
    subprocess.run(["git", "init", "-q"], check=True)
    commit()
    write("build/y-fails", "")
    assert run_full() == (1, "cxy")
    assert run_full("--status") == (1, "")
    Path("build/y-fails").unlink()
    assert run_full() == (0, "y")
    assert run_full() == (0, "")
    assert run_full("command") == (0, "c")
    write("new.py", "")
    capsys.readouterr()
    assert run_full("--revision") == (0, "")
    assert "+" in capsys.readouterr().out, "an untracked file is a change"
    assert run_full("--failed") == (0, "")
    assert "ran before the last change" in capsys.readouterr().out
    assert run_full() == (0, "cxy")
