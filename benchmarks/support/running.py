"""Runs a benchmark in a process of its own, and checks for what it needs."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import psutil

from benchmarks.support import results
from cli.compiled import ROOT


def run(words: Sequence[str], path: Path, *, python: str = sys.executable, quiet: bool = False) -> results.Result:
    """Run a module below ``benchmarks`` with its arguments, and return the result that it writes to ``path``.

    Raises RuntimeError if it writes none. Its exit code does not matter, because a bad outcome is a result too.
    """
    module, *arguments = words
    path.unlink(missing_ok=True)
    command = [python, "-m", f"benchmarks.{module}", *arguments, "--result", str(path)]
    done = subprocess.run(command, cwd=ROOT, check=False, stdout=subprocess.DEVNULL if quiet else None)
    if not path.exists():
        raise RuntimeError(f"benchmarks.{module} exited with {done.returncode}, and wrote no result")
    return results.read(path)


def busy_cores() -> float:
    """Return how many cores are in use during the next second."""
    return round(sum(psutil.cpu_percent(1, percpu=True)) / 100, 1)


def require(needs: str) -> None:
    """Raise RuntimeError unless these programs are installed. The word ``root`` stands for that user."""
    if missing := [name for name in needs.split() if not _has(name)]:
        raise RuntimeError(f"it needs {' and '.join(missing)}")


def _has(name: str) -> bool:
    if name == "root":
        return os.geteuid() == 0
    return bool(results.find_program(name)) or Path(sys.executable).with_name(name).exists()
