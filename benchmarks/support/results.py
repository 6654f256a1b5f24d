"""The result file of a benchmark: its figures, and what they were measured on.

A benchmark writes one when it gets ``--result FILE``. Only ``python -m benchmarks.publish`` replaces a published one.
"""

import argparse
import json
import os
import platform
import re
import shlex
import shutil
import ssl
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from cli.compiled import PACKAGES, ROOT, is_compiled
from node.version import LICTOR_VERSION

IDLE_CORES_MAX = 0.2
Figures = dict[str, dict[str, float]]
"""A table of values, by row and column. The name of one or the other includes the unit."""


class Result(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a result file."""

    release: str
    commit: str
    date: str
    machine: str
    python: str
    """The interpreter, and whether the proxy was compiled."""
    peers: dict[str, str]
    """The versions of the other products."""
    commands: list[str]
    figures: Figures
    other_load: float | None = None
    """How many cores other programs used just before or after the run, whichever is more. None if unknown."""

    @property
    def was_busy(self) -> bool:
        return (self.other_load or 0) > IDLE_CORES_MAX


def add_option(parser: argparse.ArgumentParser) -> None:
    """Declare ``--result``."""
    parser.add_argument("--result", type=Path, metavar="FILE", help="also write the figures to this JSON file")


def save(path: Path | None, figures: Figures, **peers: str) -> None:
    """Write this process's result, if it has a path. ``peers`` has each peer's program, or "" if it did not run."""
    if path is None:
        return
    build = "compiled" if is_compiled() else "not compiled"
    openssl = " ".join(ssl.OPENSSL_VERSION.split()[:2])
    result = Result(
        release=LICTOR_VERSION,
        commit=git("rev-parse", "--short=9", "HEAD") + ("-modified" if is_modified() else ""),
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        machine=f"{len(os.sched_getaffinity(0))} cores of {_processor()}",
        python=f"{platform.python_implementation()} {platform.python_version()}, {openssl}, {build}",
        peers={name: _version(name, program) for name, program in peers.items() if program},
        commands=[shlex.join(["python", *sys.orig_argv[1:]])],
        figures={row: {key: float(f"{value:.6g}") for key, value in figures[row].items()} for row in figures},
    )
    write(path, result)


def write(path: Path, result: Result) -> None:
    """Write a result file. Unlike msgspec, the standard library keeps an infinite value, which is a timeout."""
    path.write_text(json.dumps(msgspec.to_builtins(result), indent=2, ensure_ascii=False) + "\n", "utf-8")


def read(path: Path) -> Result:
    """Read a result file. Raises OSError or ValueError."""
    return msgspec.convert(json.loads(path.read_bytes()), Result)


def of_lictor(values: Mapping[str, float]) -> Figures:
    """Return the table of a benchmark that has no peer."""
    return {row: {"Lictor": value} for row, value in values.items()}


def medians(rounds: Mapping[str, Mapping[str, Sequence[float]]]) -> Figures:
    """Return the table of the rounds' medians. ``rounds`` is by column, and then by row."""
    figures: Figures = {}
    for column, rows in rounds.items():
        for row, values in rows.items():
            figures.setdefault(row, {})[column] = statistics.median(values)
    return figures


def with_range(column: str, values: Sequence[float]) -> dict[str, float]:
    """Return the columns for the rounds' median and range."""
    return {column: statistics.median(values), f"{column}, lowest": min(values), f"{column}, highest": max(values)}


def find_program(name: str) -> str:
    """Return the path in ``NAME_PROGRAM``, or on the PATH; empty if there is none."""
    return os.environ.get(f"{name.upper()}_PROGRAM") or shutil.which(name) or ""


def git(*words: str) -> str:
    """Return the output of a git command in this checkout."""
    return subprocess.check_output(["git", "-C", str(ROOT), *words], text=True).strip()


def is_modified() -> bool:
    """Whether Lictor's source differs from the last commit."""
    return bool(git("status", "--porcelain", "--", *PACKAGES))


def _processor() -> str:
    found = re.search(r"(?m)^model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return re.sub(r"\((R|TM)\)| Processor", "", found[1]) if found else platform.machine()


def _version(name: str, program: str) -> str:
    flag = "-v" if name == "HAProxy" else "--version"
    found = re.search(r"\d+\.\d+\.\d+", subprocess.check_output([program, flag], text=True))
    return found[0] if found else "of an unknown version"
