"""Which tests a run selects, tried on a small project."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cli.compiled import ROOT

TESTS = """
import pytest

def test_plain(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.external
def test_external(): pytest.skip("needs a program")
"""
LEFT_OUT = "Left out 3 tests: 1 that need root, 1 that need other programs, 1 that are slow."


@pytest.mark.parametrize(
    ("arguments", "ci", "outcome"),
    [
        ((), "", "1 passed"),
        (("-n", "1"), "", "1 passed"),
        (("--all",), "", "3 passed, 1 skipped"),
        (("tests/hosts",), "", "1 passed"),
        (("-m", "root or external or slow"), "1", "1 failed, 2 passed, 1 deselected"),
    ],
)
def test_selection(arguments: tuple[str, ...], ci: str, outcome: str, tmp_path: Path) -> None:
    (tmp_path / "tests/hosts").mkdir(parents=True)
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "tests/test_a.py").write_text(TESTS)
    (tmp_path / "tests/hosts/test_b.py").write_text("def test_host(): pass")
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI": ci}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "xdist", "-p", "tests.support.selection", *arguments]
    out = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False).stdout
    assert out.splitlines()[-1].startswith(f"{outcome} in "), out
    assert (LEFT_OUT in out) == (arguments in ((), ("-n", "1"))), out
