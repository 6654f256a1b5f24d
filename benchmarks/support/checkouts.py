"""Compiled checkouts of any release, and the benchmarks in them."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from cli.compiled import ROOT


class Release(NamedTuple):
    """A compiled checkout."""

    name: str
    tree: Path

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which Python imports this release's packages."""
        return {**os.environ, "PYTHONPATH": str(self.tree)}

    def program(self, directory: Path) -> str:
        """Write a script that runs this release's ``lictor``, and return its path."""
        path = directory / "lictor"
        command = shlex.join(["env", f"PYTHONPATH={self.tree}", sys.executable, "-P", "-m", "cli"])
        path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        path.chmod(0o755)
        return str(path)


def checked_out(commit: str, folder: Path) -> Release:
    """Return a compiled checkout of a commit, or use a directory as the checkout."""
    if Path(commit).is_dir():
        return Release(Path(commit).resolve().name, Path(commit).resolve())
    found = ["git", "-C", str(ROOT), "rev-parse", "--short=8", f"{commit}^{{commit}}"]
    name = subprocess.run(found, check=True, capture_output=True, text=True).stdout.strip()
    tree = folder / f"{name}-{sys.version_info.major}.{sys.version_info.minor}.{sys.version_info.micro}"
    if not (tree / "compiled").exists():
        print(f"compiling {name} …", file=sys.stderr)
        shutil.rmtree(tree, ignore_errors=True)
        tree.mkdir(parents=True)
        packed = subprocess.run(["git", "-C", str(ROOT), "archive", name], check=True, capture_output=True).stdout
        subprocess.run(["tar", "x", "-C", str(tree)], check=True, input=packed)
        command = [sys.executable, "setup.py", "build_ext", "--inplace"]
        subprocess.run(
            command, cwd=tree, env={**os.environ, "LICTOR_PURE": "0"}, check=True, stdout=subprocess.DEVNULL
        )
        (tree / "compiled").touch()
    return Release(name, tree)


def previous_program(stack: ExitStack) -> str:
    """Return a script that runs the previous release, without a compiled proxy. The stack deletes the script."""
    from tests.support.nodes.released import released  # imported late: few benchmarks need it

    return Release("previous", released()).program(Path(stack.enter_context(tempfile.TemporaryDirectory())))


def benchmark_module(checkout: Path, name: str) -> str:
    """Return the argument of ``python -m`` that runs a benchmark in a checkout. Up to 0.7.0, all had one folder."""
    (file,) = (checkout / "benchmarks").rglob(f"{name}.py")
    return ".".join(file.relative_to(checkout).with_suffix("").parts)
