"""Runs the operator's shell commands, which stop and start programs."""

import subprocess
from dataclasses import dataclass

from cli.errors import CliError
from cli.terminal.output import note
from node.host.process_tree import run_with_timeout


@dataclass(frozen=True)
class Hook:
    """A shell command, and the flag that specified it. It must be safe to repeat."""

    flag: str
    command: str
    timeout_s: float

    def run(self) -> None:
        """Run the command. Raises CliError unless it succeeds in time."""
        note(f"Running -{self.flag}")
        try:
            code = run_with_timeout(["/bin/sh", "-c", self.command], self.timeout_s)
        except subprocess.TimeoutExpired:
            raise CliError(f"-{self.flag} did not exit within {self.timeout_s:g} s") from None
        if code:
            raise CliError(f"-{self.flag} failed with exit code {code}")
