"""What systemd knows about the package's units."""

import re
import shlex
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from node.host.paths import exists
from proxy.net.proc import process_strings

_PROPERTIES = (
    "Id,LoadState,ActiveState,SubState,UnitFileState,Result,ExecMainStatus,MainPID,Job,WantedBy,RequiredBy,BoundBy,"
    "ExecStart,Environment,EnvironmentFiles"
)
TIMEOUT_S = 5.0
SETUP_STATUS_MIN = 200
"""The exit codes from this one on are systemd's own: it could not execute the program."""
_SETUP_STEPS = {
    "200": "enter its working directory",
    "217": "find its user",
    "226": "set up its sandbox",
    "238": "write to its directory in /var/lib",
    "240": "write to /var/log/lictor",
}
_ASSIGNMENT = re.compile(r"""^\s*(\w+)\s*=[ \t]*(?:"([^"\\]*)"|'([^']*)'|([^"'\\\n]*))[ \t]*$""", re.MULTILINE)


class UnitState:
    """One unit, from the output of ``systemctl show``."""

    def __init__(self, output: str) -> None:
        self._lines = [line.partition("=") for line in output.splitlines()]

    def __getitem__(self, name: str) -> str:
        return "\n".join(value for key, _, value in self._lines if key == name)

    @property
    def text(self) -> str:
        """The state as ``systemctl status`` prints it."""
        return f"{self['ActiveState']} ({self['SubState']})"

    @property
    def is_stopped(self) -> bool:
        """Whether it has no process, and none is about to start."""
        return self["ActiveState"] in ("inactive", "failed") and not self["Job"]

    @property
    def is_down(self) -> bool:
        """Whether it is stopped, or waits to be restarted."""
        return self.is_stopped or self["SubState"] == "auto-restart"

    @property
    def disabled(self) -> str:
        """``masked``, or ``disabled`` unless an application's unit starts it; otherwise empty."""
        state = self["UnitFileState"]
        if state.startswith("masked"):
            return "masked"
        users = f"{self['WantedBy']} {self['RequiredBy']} {self['BoundBy']}".split()
        if any(not name.startswith(("lictor-", "multi-user.")) for name in users):
            return ""
        return "disabled" if state in ("disabled", "enabled-runtime") else ""

    @property
    def setup_error(self) -> str:
        """Why systemd cannot run the program at all."""
        if self["LoadState"] in ("bad-setting", "error"):
            return f"its unit is invalid, as systemd-analyze verify {self['Id']} explains"
        if self["Result"] == "resources":
            return "systemd cannot set up its environment"
        if self.is_down and int(self["ExecMainStatus"] or 0) >= SETUP_STATUS_MIN:
            step = _SETUP_STEPS.get(self["ExecMainStatus"], "execute it")
            return f"systemd cannot {step} (status {self['ExecMainStatus']} in systemd.exec(5))"
        return ""

    def next_command(self) -> list[str]:
        """Return the command line of its next start; empty if that is not known. Raises FileNotFoundError."""
        command = re.search(r"argv\[\]=(.*?) ; ignore_errors", self["ExecStart"])
        try:
            variables = self._variables()
            return [part for word in command[1].split() for part in _expand(word, variables)] if command else []
        except PermissionError, IsADirectoryError, ValueError:
            return []

    def _variables(self) -> dict[str, str]:
        """Raises OSError, and ValueError for syntax that only systemd can interpret."""
        variables = dict(item.split("=", 1) for item in shlex.split(self["Environment"]))
        for name, is_optional in re.findall(r"(.+) \(ignore_errors=(\w+)\)", self["EnvironmentFiles"]):
            if is_optional == "yes" and not exists(name):
                continue
            text = re.sub(r"(?m)^\s*[#;].*", "", Path(name).read_text()).replace("\\\n", "")
            if "_OPTIONS=" in _ASSIGNMENT.sub("", text):
                raise ValueError(name)
            variables |= {key: "".join(values) for key, *values in _ASSIGNMENT.findall(text)}
        return variables

    def runs(self, command: list[str]) -> bool:
        """Whether its process was started with the arguments of this command line."""
        try:
            running = process_strings(self["MainPID"], "cmdline")
        except OSError:
            return False
        return " ".join(running).strip().endswith(" ".join(command[1:]))


def _expand(word: str, variables: Mapping[str, str]) -> list[str]:
    if re.fullmatch(r"\$\w+", word):
        return shlex.split(variables.get(word[1:], ""))
    return [re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word)]


def read_units(names: Iterable[str]) -> dict[str, UnitState]:
    """Return these units and the package's loaded ones, by name; none if systemd cannot be asked."""
    units = [f"{name}.service" for name in names if re.fullmatch(r"[\w:.@-]+", name, re.ASCII)]
    patterns = ("lictor-*@*.service", "lictor-backup*.service", "lictor-shared*.service")
    command = ["systemctl", "show", "--all", f"--property={_PROPERTIES}", "--", *patterns, *units]
    try:
        done = subprocess.run(command, capture_output=True, errors="replace", timeout=TIMEOUT_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return {}
    states = map(UnitState, done.stdout.split("\n\n"))
    return {
        unit["Id"].removesuffix(".service"): unit for unit in states if unit["LoadState"] not in ("", "not-found")
    }
