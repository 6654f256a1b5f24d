"""The demo's runner: echoes and runs commands, manages background processes, and cleans up.

Every process that the demo starts is stopped at the end, even after Ctrl-C.
"""

import os
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from cli.errors import CliError
from cli.local.cluster.layout import HOST, Plan
from cli.terminal.output import Styled, echo, note
from node.host.installation import LICTOR
from node.host.paths import exists
from node.processes.sidecar.ready_line import ready_lines
from node.waiting import wait_until

COMMAND_TIMEOUT_S = 150.0
POLL_S = 0.02
_WIDTH = 110
_APPS = Path(__file__).parent / "apps"


class StepFailed(CliError):
    """A demo step did not have the expected result."""


def app(name: str) -> str:
    """Return the path of one of the demo's apps."""
    return str(_APPS / f"{name}.py")


@dataclass
class BackgroundProcess:
    """A process the demo started, in a session of its own."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path

    def text(self) -> str:
        """Return the output of the process so far."""
        return self.log.read_text(errors="replace") if exists(self.log) else ""

    def signal(self, number: signal.Signals) -> None:
        """Signal the process and everything it started (its process group)."""
        try:
            os.killpg(self.process.pid, number)
        except ProcessLookupError:
            return  # the whole group has ended

    def stop(self) -> None:
        """Stop the process gracefully, and kill it if it is still running after 5 s."""
        if self.process.poll() is None:
            try:
                self.process.terminate()
                self.process.wait(5)
            except subprocess.TimeoutExpired:
                pass
        self.signal(signal.SIGKILL)  # also any children that it left behind
        self.process.wait()
        if self.process.stdin is not None:
            self.process.stdin.close()


@dataclass
class DemoRunner:
    """Runs the demo's commands and processes, in a directory and an environment of their own."""

    directory: Path
    offset: int
    backgrounds: list[BackgroundProcess] = field(default_factory=list)
    cluster_up: bool = False
    ready_timeout_s: ClassVar[float] = 20.0
    """How long a sidecar may take to become ready."""

    @property
    def hosts(self) -> tuple[str, str]:
        """Return the HTTP addresses of the two client agents."""
        ports = Plan(3, 2, self.offset).ports()
        return f"{HOST}:{ports['client-1']['http_port']}", f"{HOST}:{ports['client-2']['http_port']}"

    def environment(self, extra: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the environment for the demo's processes, which must not contact the user's own agent."""
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("CONSUL_", "LICTOR_"))}
        return {**inherited, "PYTHONUNBUFFERED": "1", "LICTOR_HTTP_ADDR": self.hosts[0], **(extra or {})}

    def _address(self, host: int) -> list[str]:
        return [] if host == 0 else ["-http-addr", self.hosts[host]]

    # -- output -------------------------------------------------------------------------------------------------

    def title(self, number: int, text: str) -> None:
        """Print the title of a step."""
        echo("\n", end="")
        echo(Styled(f"{number}. {text}", "bold"))

    def explain(self, text: str) -> None:
        """Print an explanation of the current step."""
        for line in textwrap.wrap(text, _WIDTH - 3) or [""]:
            echo(f"   {line}")

    def confirm(self, text: str) -> None:
        """Print a check that passed."""
        echo("", Styled("✓", "green"), text)

    def print_command(self, command_line: str) -> None:
        """Print a command as a user would type it."""
        lines = textwrap.wrap(command_line, _WIDTH - 8, break_long_words=False, break_on_hyphens=False)
        separator = " \\\n       "
        echo("  ", Styled("$ " + separator.join(lines), "cyan"))

    def require(self, condition: bool, text: str) -> None:
        """Raise :class:`StepFailed` unless ``condition``."""
        if not condition:
            raise StepFailed(text)

    # -- running ------------------------------------------------------------------------------------------------

    def _run(
        self, command: Sequence[str], variables: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                command,
                check=False,
                capture_output=True,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
                env=self.environment(variables),
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
            )
        except subprocess.TimeoutExpired:
            raise StepFailed(
                f"the command did not end within {COMMAND_TIMEOUT_S:g} s: is this machine overloaded?"
            ) from None

    def lictor(
        self, *arguments: str, host: int | None = None, may_fail: bool = False, quiet: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a command and print it with its output; ``host`` selects the client agent."""
        argv = [*arguments, *([] if host is None else self._address(host))]
        if not quiet:
            self.print_command("lictor " + shlex.join(argv))
        result = self._run([*LICTOR, *argv])
        output = (result.stdout + result.stderr).rstrip()
        if output and not quiet:
            echo(textwrap.indent(output, "   "))
        if result.returncode and not may_fail:
            detail = "" if not quiet else f"\n{output}"
            raise StepFailed(f"lictor {shlex.join(argv)} failed with exit code {result.returncode}{detail}")
        return result

    def sidecar(
        self, instance: str, host: int, arguments: Sequence[str], variables: Mapping[str, str]
    ) -> BackgroundProcess:
        """Start ``lictor connect`` in the directory of its app and wait until it is ready."""
        command = ["connect", *arguments]
        marker = command.index("--") if "--" in command else len(command)
        command[marker:marker] = self._address(host)
        displayed = [os.path.basename(word) if word.endswith(".py") else word for word in command]
        prefix = "".join(f"{key}={value} " for key, value in variables.items())
        self.print_command(
            prefix + "lictor " + shlex.join("python3" if word == sys.executable else word for word in displayed)
        )
        home = self.directory / instance
        log = home / "sidecar.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*LICTOR, *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=home,
                env=self.environment(variables),
                start_new_session=True,
            )
        background = BackgroundProcess(instance, process, log)
        self.backgrounds.append(background)
        wait_until(lambda: ready_lines(background.text()) or process.poll() is not None, self.ready_timeout_s, POLL_S)
        lines = ready_lines(background.text())
        if not lines:
            raise StepFailed(f"the sidecar of {instance} did not become ready:\n{background.text()}")
        for line in lines:
            echo(f"   {line}")
        return background

    def call(self, address: str) -> subprocess.CompletedProcess[str]:
        """Run the echo client once."""
        return self._run([sys.executable, "-I", app("echo_client")], {"BACKEND_ADDR": address})

    def client(self, mode: str, address: str) -> Client:
        """Start the echo client in one of its long-running modes."""
        process = subprocess.Popen(
            [sys.executable, "-I", app("echo_client"), mode],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=self.environment({"BACKEND_ADDR": address}),
            start_new_session=True,
        )
        client = Client(process)
        self.backgrounds.append(BackgroundProcess(f"client {mode}", process, self.directory / "client.log"))
        return client

    def clean_up(self) -> None:
        """Stop everything. Never raises, because it may run while another error propagates."""
        for background in self.backgrounds:
            if background.process.poll() is None:
                background.process.terminate()  # all at once, because a sidecar waits for its app to exit
        for background in reversed(self.backgrounds):
            try:
                background.stop()
            except OSError as error:
                note(f"could not stop {background.name}, pid {background.process.pid}: {error}")
        self.backgrounds.clear()
        if self.cluster_up:
            result = self.lictor(
                "cluster", "down", "-remove", "-dir", str(self.directory / "cluster"), may_fail=True, quiet=True
            )
            if result.returncode:
                note(f"Warning: the demo's nodes may still be running: {result.stderr.strip()}")
            self.cluster_up = False


class Client:
    """A running echo client and the lines it printed."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.lines: list[str] = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            for line in output:
                self.lines.append(line.decode(errors="replace").rstrip())

    def finish(self) -> list[str]:
        """End the client and return the lines it printed."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait(15)
        self._reader.join(5)
        return self.lines

    def wait_line(self, prefix: str, timeout_s: float) -> str:
        """Return the first line with this prefix. Raises :class:`StepFailed` on timeout."""
        line = wait_until(lambda: next((item for item in self.lines if item.startswith(prefix)), ""), timeout_s)
        if not line:
            raise StepFailed(
                f"the client did not print {prefix!r} in {timeout_s:.0f} s; last lines: {self.lines[-3:]}"
            )
        return line


@dataclass(frozen=True)
class Call:
    """One call of the load generator: its start (monotonic seconds), its duration, and the response or ``!error``."""

    started_s: float
    duration_ms: float
    response: str

    @property
    def failed(self) -> bool:
        """Whether the call failed."""
        return self.response.startswith("!")


def parse_calls(lines: Sequence[str]) -> list[Call]:
    """Parse the load generator's output."""
    calls = []
    for line in lines:
        started, duration_ms, response = line.split(" ", 2)
        calls.append(Call(float(started), float(duration_ms), response))
    return calls


def is_listening(port: int) -> bool:
    """Whether a local port accepts connections."""
    try:
        socket.create_connection((HOST, port), 1).close()
    except OSError:
        return False
    return True
