"""Runs a host's long-lived processes: as the package's systemd units, or else in the background."""

import math
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from node.host.directory import DATA_DIR, RECORD_VARIABLE, UNIT_RECORDS, HostDirectory
from node.host.directory_lock import try_lock
from node.host.errors import HostError
from node.host.installation import LICTOR
from node.host.paths import exists
from node.host.process_state.records import read_runs
from node.host.systemctl import run_systemctl
from node.host.users import User, as_owner
from node.waiting import polls, wait_until
from raftstate.user_errors import UserFacingError

DEFAULTS_FILE = Path("/etc/default/lictor")
AGENT_UNIT = "lictor-agent"
BACKUP_UNIT = "lictor-backup"
RETRY_S = 10.0
READY_S = 60.0
STOP_S = 40.0
LOG_LINES = 5


class StartFailed(HostError):
    """An attempt to start has failed, and will be retried."""


class NeedsOperator(HostError):
    """A unit will not become ready by itself."""


class LockedOut(NeedsOperator):
    """The cluster no longer accepts this host, so waiting does not help."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"{cause}. To join again as a new host, run: lictor setup join -rejoin -token-file FILE")


@dataclass(frozen=True)
class Unit:
    """A systemd unit of the package, and the equivalent arguments of ``lictor`` and environment."""

    name: str
    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


class Systemd:
    """Enables the package's units."""

    note = ""

    def start(self, unit: Unit, *, restart: bool = False) -> None:
        """Start a unit unless it is running, and enable it. Raises UserFacingError."""
        if restart:
            self._systemctl(unit, "try-restart")
        self._systemctl(unit, "enable", "--now")

    def start_enabled(self, unit: Unit) -> None:
        """Like `start`, for a unit that is enabled. It spares systemd a reload. Raises UserFacingError."""
        self._systemctl(unit, "start")

    def reload(self, unit: Unit) -> None:
        """Make a proxy use new settings: by a hot restart if possible, or else a restart. Raises UserFacingError."""
        has_failed = run_systemctl("reload", unit.name).returncode != 0
        self.start(unit, restart=has_failed)

    def stop(self, unit: Unit) -> None:
        """Stop and disable a unit. Raises UserFacingError."""
        self._systemctl(unit, "disable", "--now")

    def is_enabled(self, unit: Unit) -> bool:
        """Whether a unit starts at boot."""
        return run_systemctl("is-enabled", unit.name).returncode == 0

    def failure(self, unit: Unit) -> str:
        """Return why a unit has exited for good. systemd restarts it."""
        return ""

    def log_of(self, unit: Unit) -> str:
        """Return where to find a unit's log."""
        return f"journalctl -u {unit.name}"

    def _systemctl(self, unit: Unit, *words: str) -> None:
        done = run_systemctl(*words, unit.name)
        if done.returncode:
            raise HostError(
                f"systemctl {words[0]} {unit.name} failed: {_recorded_error(unit) or done.stderr.strip()}. "
                f"See {self.log_of(unit)}"
            )


def _recorded_error(unit: Unit) -> str:
    """Return the error with which a unit of systemd has last exited, unless it has started since."""
    runs = read_runs(UNIT_RECORDS / unit.name.removesuffix(".service"))
    finished = [run for run in runs if run.is_serving or not run.is_alive]
    return finished[-1].error if finished else ""


class Background:
    """Starts detached processes. Each holds a lock on its PID file, so a stale file is harmless."""

    note = (
        "systemd does not manage this data directory, so Lictor runs in the background, and nothing restarts it. "
        "After a reboot, repeat this command"
    )

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def start(self, unit: Unit, *, restart: bool = False) -> None:
        """Start a process unless it is running. Raises UserFacingError."""
        if restart:
            self.stop(unit)
        with self._open(unit, "pid") as pid_file, self._open(unit, "log") as log:
            if not try_lock(pid_file):
                return
            inherited = {key: value for key, value in os.environ.items() if "_HTTP_TOKEN" not in key}
            records = HostDirectory(self._directory.absolute()).process_records / unit.name.removesuffix(".service")
            process = subprocess.Popen(
                [*LICTOR, *unit.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={**inherited, **unit.environment, RECORD_VARIABLE: str(records)},
                pass_fds=(pid_file.fileno(),),
                start_new_session=True,
                **User.of_directory(self._directory).process_options(),
            )
            process.returncode = 0  # it outlives this process, and is never waited for
            pid_file.truncate(0)
            pid_file.write(f"{process.pid}\n")

    def reload(self, unit: Unit) -> None:
        """Make a proxy use new settings, by a restart. Raises UserFacingError."""
        self.start(unit, restart=True)

    def stop(self, unit: Unit) -> None:
        """Stop a process if it is running. Raises UserFacingError."""
        with self._open(unit, "pid") as pid_file:
            if try_lock(pid_file):
                return
            pid_file.seek(0)
            pid = pid_file.read().strip()
            if not pid.isdigit() or int(pid) < 2:
                raise HostError(f"{pid_file.name} has no process ID")
            with as_owner(self._directory):
                os.kill(int(pid), signal.SIGTERM)
            if not wait_until(lambda: try_lock(pid_file), STOP_S, what=f"{unit.name} to stop"):
                raise HostError(f"{unit.name} (process {pid}) does not stop. See {self.log_of(unit)}")

    def failure(self, unit: Unit) -> str:
        """Return the end of a process's log if it has exited; empty while it runs."""
        with self._open(unit, "pid") as pid_file, self._open(unit, "log") as log:
            if not try_lock(pid_file):
                return ""
            log.seek(0)
            return "".join(log.readlines()[-LOG_LINES:]).strip() or "no output"

    def log_of(self, unit: Unit) -> str:
        """Return where to find a process's log."""
        return str(self._directory / "run" / f"{unit.name}.log")

    def _open(self, unit: Unit, suffix: str) -> IO[str]:
        with as_owner(self._directory):
            (self._directory / "run").mkdir(mode=0o700, exist_ok=True)
            return (self._directory / "run" / f"{unit.name}.{suffix}").open("a+", errors="replace")


Supervisor = Systemd | Background


def sidecar_unit_name(instance: str) -> str:
    """Return the name of an instance's unit, as ``systemctl`` takes it."""
    return f"lictor-sidecar@{instance}.service" if "." in instance else f"lictor-sidecar@{instance}"


def is_started(supervisor: Supervisor, unit: Unit) -> bool:
    """Whether starting a unit would change nothing."""
    if isinstance(supervisor, Systemd):
        return run_systemctl("is-active", unit.name).returncode == 0 and supervisor.is_enabled(unit)
    return not supervisor.failure(unit)


def supervisor_of(directory: Path) -> Supervisor:
    """Return systemd if it is running, has the package's units, and these can use the directory."""
    may_apply = directory == DATA_DIR and os.geteuid() == 0 and shutil.which("systemctl")
    probes = (("show-environment",), ("cat", AGENT_UNIT))
    if may_apply and not any(run_systemctl(*words).returncode for words in probes):
        return Systemd()
    return Background(directory)


def await_ready(supervisor: Supervisor, unit: Unit, problem: Callable[[], str]) -> None:
    """Wait until ``problem`` returns nothing and raises no error. Raises UserFacingError.

    `StartFailed` ends the wait if it outlasts a retry.
    """
    deadline = time.monotonic() + READY_S
    retried_at = 0.0
    for _ in polls(math.inf, what=unit.name):
        has_failed = False
        failure = supervisor.failure(unit)  # first, because `problem` may know the cause
        try:
            text = problem()
        except NeedsOperator:
            raise
        except UserFacingError as error:
            text = str(error)
            has_failed = isinstance(error, StartFailed)
        if failure:
            raise HostError(f"{unit.name} has exited: {failure}")
        if not text:
            return
        if not has_failed:
            retried_at = 0.0
        elif not retried_at:
            retried_at = time.monotonic() + RETRY_S
        if time.monotonic() > (retried_at or deadline):
            if isinstance(supervisor, Systemd):
                text = _recorded_error(unit) or text
            raise HostError(f"{unit.name} is not ready: {text}. See {supervisor.log_of(unit)}")


def configure_agent_unit(arguments: tuple[str, ...], default: tuple[str, ...]) -> None:
    """Give the agent's unit these arguments, unless they are its ``default``.

    They replace arguments that differ only in the last one, the node's name. Raises UserFacingError for any others.
    """
    replaceable = f'AGENT_OPTIONS="{shlex.join(arguments[:-1])} '
    try:
        before = DEFAULTS_FILE.read_text().splitlines() if exists(DEFAULTS_FILE) else []
        lines = [line for line in before if not line.strip().startswith(replaceable)]
        if any(line.strip().startswith("AGENT_OPTIONS=") for line in lines):
            raise HostError(f"{DEFAULTS_FILE} already configures the agent: remove AGENT_OPTIONS from it")
        if arguments != default:
            lines.append(f'AGENT_OPTIONS="{shlex.join(arguments)}"')
        if lines != before:
            DEFAULTS_FILE.write_text("\n".join((*lines, "")))
    except OSError as error:
        raise HostError(f"cannot update {DEFAULTS_FILE}: {error.strerror}") from None
