"""Earlier releases, taken from the history of this checkout, to run beside the current code."""

import io
import signal
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from cli.compiled import PACKAGES, ROOT
from tests.support.nodes.agent_process import AgentProcess


class Release(NamedTuple):
    """A released version."""

    commit: str
    level: int
    """The highest feature level that its servers know."""
    version: str


V0_5 = Release("936d49d4", 3, "0.5.0")
V0_12 = Release("7e15043c7", 9, "0.12.0")
"""These two only write data that later releases must open."""
V0_10 = Release("32b421d57", 8, "0.10.0")
"""The newest release whose proxies are rejected."""
REJECTED = Release("e40d9efc5", 10, "0.14.0")
"""The newest release whose nodes are rejected."""
PREVIOUS = Release("11f68e98d", 11, "0.15.0")
"""The release from which a rolling upgrade works."""


def released(release: Release = PREVIOUS) -> Path:
    """Return the directory of a release's packages, which all tests share. Skips the test if git lacks it."""
    tree = ROOT / "build" / "released" / release.commit
    if not tree.exists():
        tree.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=tree.parent) as temporary:
            _unpack(release, Path(temporary, "tree"))
            with suppress(OSError):  # another worker was first
                Path(temporary, "tree").rename(tree)
    return tree


def released_file(release: Release, path: str) -> str:
    """Return the text of one of a release's files. Skips the test if git lacks the release."""
    released(release)
    return subprocess.check_output(["git", "-C", str(ROOT), "show", f"{release.commit}:{path}"], text=True)


def _unpack(release: Release, directory: Path) -> None:
    packed = subprocess.run(
        ["git", "-C", str(ROOT), "archive", release.commit, *PACKAGES], capture_output=True, check=False
    )
    if packed.returncode:
        pytest.skip(f"needs the commit {release.commit}, which this checkout lacks: git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(directory)
    # Compiled once, and not by each of the processes that start together.
    subprocess.run(command(directory, "-m", "compileall", "-q", str(directory)), check=True)


def command(tree: Path, *arguments: str) -> list[str]:
    """Return the command that runs Python with a release's packages."""
    return ["env", f"PYTHONPATH={tree}", sys.executable, "-P", *arguments]


class Agent(AgentProcess):
    """A node process that runs a given release."""

    def __init__(self, tree: Path, config: Path, name: str) -> None:
        log = config.with_name(f"{name}-released.log")
        super().__init__(log, "-config", str(config), "-node", name, program=command(tree, "-m", "cli"))


@contextmanager
def agents() -> Iterator[dict[str, Agent]]:
    """Track processes by name, and kill any that are still running on exit."""
    kept: dict[str, Agent] = {}
    try:
        yield kept
    finally:
        for agent in kept.values():
            agent.end(signal.SIGKILL)


DIGEST_FUNCTION = """
from msgspec.structs import replace
def digest(machine):
    rows = machine.store.requests.rows
    for id, row in rows.items():
        if row.refusal is not None:
            rows[id] = replace(row, refusal=replace(row.refusal, message=""))
    return machine.digest()
"""
"""Code for an earlier release that computes today's digest, which omits the messages of rejections."""
_DIGEST = f"""{DIGEST_FUNCTION}
import sys
from raftstate.replica.stored_state import read_stored_state
from raftstate.storage.disk import RealDisk
machine = read_stored_state(RealDisk(), sys.argv[1]).machine
print(machine.store.index, digest(machine))
"""


def stored_digest(tree: Path, data_dir: Path) -> tuple[int, str]:
    """Return index and digest of a stopped server's state, as a release reads it."""
    done = subprocess.run(
        command(tree, "-c", _DIGEST, str(data_dir / "raft")), capture_output=True, text=True, check=True
    )
    index, digest = done.stdout.split()
    return int(index), digest
