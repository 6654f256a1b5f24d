"""Types the commands of a page of the manual into a shell, and compares their output with the page's."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.nodes.processes import need
from tests.support.promises import PATIENCE_S, wait_until

VARYING = re.compile(r"\d+\.\d s\)|\d+ %|\d+(?= running | On sale)")
"""Durations, error rates, pids and the counts of a random split."""
PRIVATE_MACHINE = (
    *("unshare", "--user", "--map-user=65534", "--map-group=65534", "--keep-caps"),
    *("--net", "--pid", "--mount-proc", "--kill-child"),
    *("sh", "-c", 'ip link set lo up && exec setpriv --inh-caps=-all --ambient-caps=-all "$@"', "sh"),
)
"""Runs a program as nobody, with all ports free. Everything that it starts ends with it."""
DONE = "exit code of the typed command: "


def steps(page: Path) -> Iterator[tuple[str, str | None]]:
    """Yield each command with its output. An ``sh`` block shows none."""
    for kind, block in re.findall(r"^```(sh|console)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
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

    def follow(self, command: str, shown: str | None, *, repeats: bool = False) -> None:
        """Type one of `steps`, and check its result. ``repeats``: a test types faster than a change spreads."""
        if shown is None:
            self.type(command)
            assert self.exit_code == 0, f"$ {command}\n{self.printed}"
            return
        timeout_s = PATIENCE_S if repeats else 0
        wait_until(lambda: matches(shown, self.type(command)), timeout_s, what=command, explain=lambda: self.printed)


@contextmanager
def private_shell(directory: Path, **variables: str) -> Iterator[Shell]:
    """Run a shell in a directory, as an ordinary user with a network of its own."""
    need("unshare", "setpriv", "ip")
    probe = subprocess.run([*PRIVATE_MACHINE, "true"], capture_output=True, text=True, check=False)
    if probe.returncode:
        pytest.skip(f"needs user namespaces: {probe.stderr.strip()}")
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(directory), **variables}
    with subprocess.Popen(
        [*PRIVATE_MACHINE, "bash"],
        cwd=directory, env=environment, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        try:
            yield Shell(process)
        finally:
            process.kill()
