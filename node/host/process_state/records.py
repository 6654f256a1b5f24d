"""Each run of an agent or a proxy records its start, its readiness and its fatal error.

A run appends lines of JSON to its own file, ``DIRECTORY/NAME/RANDOM.run``, and locks it. An unlocked file without an
error means that the run was killed. A clean exit deletes the records, and those of earlier boots are ignored.
A process that cannot write its record runs without one.
"""

import fcntl
import grp
import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from node.host.directory import RECORD_VARIABLE, SERVICE_USER, UNIT_RECORDS
from node.host.directory_lock import try_lock
from proxy.net.proc import BOOT_ID
from raftstate.clock import boot_clock

RUNS_MAX = 20
ERROR_CHARS_MAX = 600
RECORD_BYTES_MAX = 16384
_SECRET = re.compile(r"(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[a-z0-9+/]{22,}={1,2}|lictor-join-\w{22,}")
"""Looks like a token or a key."""


class Run(NamedTuple):
    """One run of a process. Times are those of `boot_clock`."""

    path: Path
    started: float
    is_alive: bool = False
    was_ready: bool = False
    error: str = ""
    token_file: str = ""
    pid: int = 0
    condition: tuple[str, str] = ("", "")
    """The reason and the detail of what it last reported with `Recorder.report`."""

    @property
    def is_serving(self) -> bool:
        """Whether it has started, and is still running."""
        return self.is_alive and self.was_ready


def reportable(error: str) -> str:
    """Return an error as one short line. A syntax error may quote a secret, and more people see this than the log."""
    return _SECRET.sub("<hidden>", " ".join(error[:RECORD_BYTES_MAX].split()))[:ERROR_CHARS_MAX]


def read_runs(folder: Path) -> list[Run]:
    """Return the runs of one process since the boot, oldest first."""
    runs = []
    for path in _files(folder):
        with suppress(OSError, ValueError, TypeError, KeyError):  # it is being created or deleted, or is damaged
            runs.append(_read_run(path))
    return sorted(runs, key=lambda run: run.started)


def _files(folder: Path) -> list[Path]:
    try:
        return [path for path in folder.iterdir() if path.suffix == ".run"]
    except OSError:
        return []


def _read_run(path: Path) -> Run:
    is_alive = is_locked(path)  # first: a run writes its error before it exits
    fields = {}
    for line in read_small_file(path).split("\n")[:-1]:
        fields.update(json.loads(line))
    # A boot empties /run. In a container, a unit's sandbox may show another boot ID.
    if not path.is_relative_to(UNIT_RECORDS) and fields["boot"] != BOOT_ID.read_text():
        raise ValueError("the record is from an earlier boot")
    error = str(fields.get("error", ""))
    token_file = str(fields.get("token_file", ""))
    pid = int(fields.get("pid", 0))
    condition = (str(fields.get("reason", "")), str(fields.get("detail", "")))
    return Run(path, float(fields["started"]), is_alive, bool(fields["ready"]), error, token_file, pid, condition)


def _open_untrusted(path: str, flags: int) -> int:
    """Root also reads these files, which another user writes."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


def read_small_file(path: Path) -> str:
    """Return the start of a file among the records. Raises OSError."""
    with open(path, errors="replace", opener=_open_untrusted) as file:
        return file.read(RECORD_BYTES_MAX)


def is_locked(path: Path) -> bool:
    """Whether a process holds the exclusive lock on a file. Raises OSError."""
    with open(path, "rb", opener=_open_untrusted) as file:
        return not try_lock(file, shared=True)


def forget(folder: Path, *, keep: int = 0) -> None:
    """Delete the records of ended runs except for the last ones, and the folder if it is then empty."""
    kept = {run.path for run in read_runs(folder)[::-1][:keep]}
    with suppress(OSError):
        for path in _files(folder):
            if path not in kept and not is_locked(path):
                path.unlink()
        folder.rmdir()


def _share_with_agent(descriptor: int) -> None:
    """Let the agent's group read a record, because a unit may run as another user."""
    with suppress(OSError, KeyError):
        os.fchown(descriptor, -1, grp.getgrnam(SERVICE_USER).gr_gid)
        os.fchmod(descriptor, 0o640)


class Recorder:
    """Records this process's run. It does nothing until it is enabled, as in a program that embeds Lictor."""

    def __init__(self) -> None:
        self.directory: Path | None = None
        """Where this host's processes keep their records, once that is known."""
        self.environment: dict[str, str] = {}
        """The variables for a process that replaces this one."""
        self._is_enabled = False
        self._is_ready = False
        self._path: Path | None = None
        self._descriptor = -1
        self._kept_bytes = 0
        """The record's length without the line of `report`."""

    def enable(self) -> None:
        """Begin at once if a supervisor has named the folder, so that even an invalid flag is recorded."""
        self._is_enabled = True
        if folder := os.environ.pop(RECORD_VARIABLE, ""):  # script checks and applications may run lictor too
            self.environment = {RECORD_VARIABLE: folder}
            self.begin(Path(folder))

    def begin(self, folder: Path) -> None:
        """Record the start, unless that has been done."""
        if not self._is_enabled or self.directory is not None:
            return
        self.directory = folder.parent.absolute()
        path = folder.absolute() / f"{os.urandom(8).hex()}.run"
        with suppress(OSError):
            existing = next(item for item in path.parents if os.path.lexists(item))
            if existing.stat().st_uid != os.geteuid():  # its owner could not delete the records
                return
            folder.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
            if path.is_relative_to(UNIT_RECORDS):
                _share_with_agent(self._descriptor)
            self._path = path
            self._write(boot=BOOT_ID.read_text(), started=boot_clock(), ready=self._is_ready, pid=os.getpid())
            forget(folder, keep=RUNS_MAX)

    def uses_token_file(self, path: str) -> None:
        """Record that a supervisor's next start of this process will read this file too."""
        if self.environment:
            self._write(token_file=os.path.abspath(path))

    def ready(self) -> None:
        """Record that the start has succeeded."""
        self._is_ready = True
        self._write(ready=True)

    def report(self, reason: str = "", detail: str = "") -> None:
        """Record what keeps this process from working, until the next call of any method. It opens no file."""
        self._replace_last_line({"reason": reason, "detail": reportable(detail)})

    def end(self, error: str = "") -> None:
        """Record a fatal error, or a clean exit. Only the first call has an effect."""
        if (path := self._path) is None:
            return
        self._write(error=reportable(error))
        self._path = None
        is_duplicate = not self._is_ready and any(run.is_serving for run in read_runs(path.parent))
        with suppress(OSError):
            if is_duplicate or not error:
                path.unlink()
            os.close(self._descriptor)
        if not error:
            forget(path.parent)

    def _write(self, **fields: object) -> None:
        self._kept_bytes += self._replace_last_line(fields)

    def _replace_last_line(self, fields: Mapping[str, object]) -> int:
        """Write a line after those that are kept, and return its length."""
        if self._path is not None:
            with suppress(OSError):
                os.ftruncate(self._descriptor, self._kept_bytes)
                return os.pwrite(self._descriptor, f"{json.dumps(fields)}\n".encode(), self._kept_bytes)
        return 0


RECORDER = Recorder()
