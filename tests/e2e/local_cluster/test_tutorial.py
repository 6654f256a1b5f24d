"""The tutorial's commands, typed as written into the shell of an ordinary user, print what the page shows."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes.processes import ROOT, need
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.external

PAGE = ROOT / "docs/getting-started/tutorial.md"
VARYING = re.compile(r"\d+\.\d s\)|\d+ %|\d+(?= running | On sale)")
"""Durations, error rates, pids and the counts of a random split."""
READS = ("curl ", "lictor why ")
"""Commands that may be repeated, because a test types faster than a change spreads."""
PRIVATE_MACHINE = (
    *("unshare", "--user", "--map-user=65534", "--map-group=65534", "--keep-caps"),
    *("--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && exec setpriv --inh-caps=-all --ambient-caps=-all "$@"', "sh"),
)
"""Runs a program as nobody, with all ports free. Everything that it starts ends with it."""
DONE = "exit code of the typed command: "


def steps() -> Iterator[tuple[str, str | None]]:
    """Yield each command with its output. An ``sh`` block shows none."""
    for kind, block in re.findall(r"^```(sh|console)\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL):
        if kind == "sh":
            yield block, None
        else:
            yield from re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE)


def matches(shown: str, printed: str) -> bool:
    """Whether the page shows this output, apart from line breaks, varying numbers and what ``…`` leaves out."""
    shown, printed = (VARYING.sub("N", " ".join(text.split())) for text in (shown, printed))
    return bool(re.fullmatch(".*".join(re.escape(part.strip()) for part in shown.split("…")), printed))


class Shell:
    """A running bash."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.printed = ""
        self.exit_code = 0

    def type(self, command: str) -> str:
        """Run a command, and return what it printed."""
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(f'{{ {command}\n}} </dev/null; echo "{DONE}$?"\n')
        stdin.flush()
        output = ""
        while DONE not in output:
            line = stdout.readline()
            assert line, f"the shell has exited: {output}"
            output += line
        self.printed, _, code = output.partition(DONE)
        self.exit_code = int(code)
        return self.printed


@pytest.fixture
def shell(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A shell in a directory with a copy of the examples."""
    need("curl", "psql", "unshare", "setpriv", "ip")
    if not any(Path("/usr/lib/postgresql").glob("*/bin/initdb")):
        need("initdb")
    probe = subprocess.run([*PRIVATE_MACHINE, "true"], capture_output=True, text=True, check=False)
    if probe.returncode:
        pytest.skip(f"needs user namespaces: {probe.stderr.strip()}")
    shutil.copytree(ROOT / "examples", tmp_path / "examples", symlinks=True)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    # The real user nobody may own the usual directory.
    environment["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.mktemp("t"))
    with subprocess.Popen(
        [*PRIVATE_MACHINE, "bash"],
        cwd=tmp_path, env=environment, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        try:
            yield Shell(process)
        finally:
            process.kill()


def test_the_tutorial_works_as_it_is_written(shell: Shell, tmp_path: Path) -> None:
    typed = list(steps())
    assert len(typed) > 20, "the commands are found"
    for command, shown in typed:
        if shown is None:
            shell.type(command)
            assert shell.exit_code == 0, f"$ {command}\n{shell.printed}"
        else:
            timeout_s = PATIENCE_S if command.startswith(READS) else 0
            wait_until(
                lambda c=command, s=shown: matches(s, shell.type(c)),
                timeout_s,
                what=command,
                explain=lambda: shell.printed,
            )
    assert [path.name for path in tmp_path.iterdir()] == ["examples"]
    assert shell.type("grep -lE 'python|postgres' /proc/[0-9]*/comm") == "", "nothing keeps running"
