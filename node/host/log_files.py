"""Additional log destinations: a rotated file, and syslog."""

import logging
import os
import re
import socket
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from logging.handlers import SysLogHandler
from pathlib import Path
from typing import override

import msgspec

from node.errors import NodeError
from node.host.logs import add_destination
from proxy.logs.formats import JsonFormatter, KeyValueFormatter
from proxy.logs.line_file import LineFile
from proxy.logs.line_writer import LineWriter
from proxy.logs.serving_output import LineHandler
from raftstate.clock import utc_now

log = logging.getLogger("lictor.log")

FILE_NAME = "lictor.log"
"""The file name to use if only a directory is configured."""
_TIME_FORMAT = "%Y%m%dT%H%M%S.%f"
ROTATION_RETRY_S = 60.0
"""The retry interval after a failed rotation."""
SYSLOG_PATH = "/dev/log"


class LogFile(msgspec.Struct, frozen=True):
    """Settings for log output besides stderr."""

    path: str = ""
    """The log file; empty disables logging to a file."""
    json: bool = False
    """Whether to write one JSON object per line, on stderr too."""
    rotate_bytes: int = 0
    """The size at which the file is rotated; 0 means no limit."""
    rotate_after_s: float = 86400.0
    files_max: int = 0
    """How many older files are kept; 0 keeps all of them, and -1 keeps none."""
    syslog_facility: str = ""
    """The syslog facility, such as ``LOCAL0``; empty disables syslog."""
    syslog_name: str = "lictor"
    """The program's name, by which syslog daemons file and filter its lines."""


class RotatedFile(LineFile):
    """A log file. When it is too large or too old, it is renamed with a timestamp."""

    def __init__(self, settings: LogFile, mode: int = 0o644) -> None:
        """Open the file. Raises OSError."""
        path = Path(settings.path)
        if settings.path.endswith("/") or os.path.isdir(path):
            path /= FILE_NAME
        super().__init__(str(path), mode, create_directory=True)
        self._path = path
        self._settings = settings
        self._started_at = time.time()
        self._retry_at = 0.0

    @override
    def write(self, lines: memoryview) -> int:
        """Like :meth:`LineFile.write`. A file that cannot be renamed keeps growing."""
        self.rotate_if_due()
        return super().write(lines)

    def rotate_if_due(self) -> bool:
        """Rotate the file if it is too large or too old, and return whether it was due. Raises OSError."""
        self.reopen_if_rotated()
        if not self.is_due():
            return False
        self._retry_at = time.time() + ROTATION_RETRY_S
        try:
            self.rotate()
        except OSError as error:
            log.warning("%s cannot be rotated and will keep growing: %s", self._path, error.strerror or error)
        return True

    def write_all(self, lines: bytes) -> None:
        """Append all of the data or none of it, without rotating. Raises OSError."""
        size = self.size()
        remaining = memoryview(lines)
        try:
            while remaining:
                remaining = remaining[os.write(self._descriptor, remaining) :]
        except OSError:
            with suppress(OSError):
                self.truncate(size)
            raise

    def truncate(self, size: int) -> None:
        """Cut the file to a size. Raises OSError."""
        if size < self.size():
            os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        """Make the file's content durable. Raises OSError."""
        os.fsync(self._descriptor)

    def is_due(self) -> bool:
        """Whether the file is too large or too old."""
        now = time.time()
        settings = self._settings
        if not self.is_regular() or now < self._retry_at:
            return False
        is_old = settings.rotate_after_s and now - self._started_at > settings.rotate_after_s
        return bool(is_old or (settings.rotate_bytes and self.size() >= settings.rotate_bytes))

    def rotate(self) -> None:
        """Rename the file, and delete the oldest ones. Raises OSError."""
        timestamp = self._next_time().strftime(_TIME_FORMAT)
        self._path.rename(self._path.with_name(f"{self._path.stem}-{timestamp}{self._path.suffix}"))
        self._started_at = time.time()
        self._retry_at = 0.0
        if self._settings.files_max:
            old = rotated_files(self._path)[::-1]
            for file in old[max(self._settings.files_max, 0) :]:
                file.unlink(missing_ok=True)

    def _next_time(self) -> datetime:
        """Return the time for a rotated file's name. Names decide which file is deleted, so they never go back."""
        for newest in rotated_files(self._path)[-1:]:
            text = newest.name.removeprefix(f"{self._path.stem}-").removesuffix(self._path.suffix)
            with suppress(ValueError, OverflowError):
                previous = datetime.strptime(text, _TIME_FORMAT).replace(tzinfo=UTC)
                return max(utc_now(), previous + timedelta(microseconds=1))
        return utc_now()


def rotated_files(path: Path) -> list[Path]:
    """Return the files that rotating a log has created, oldest first."""
    name = re.compile(rf"{re.escape(path.stem)}-\d{{8}}T\d{{6}}\.\d{{6}}{re.escape(path.suffix)}")
    return sorted(item for item in path.parent.glob("*") if name.fullmatch(item.name))


class SyslogSocket:
    """The local syslog daemon, which may be restarted at any time."""

    name = "syslog"

    def __init__(self, path: str) -> None:
        self._path = path
        self._socket: socket.socket | None = None

    def write(self, lines: memoryview) -> int:
        """Send one line. Raises OSError."""
        line = bytes(lines).partition(b"\n")[0]
        if self._socket is not None:
            with suppress(OSError):  # the daemon was restarted
                self._socket.sendall(line + b"\0")
                return len(line) + 1
        self._connect().sendall(line + b"\0")
        return len(line) + 1

    def _connect(self) -> socket.socket:
        self.close()
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            connection = socket.socket(socket.AF_UNIX, kind)
            try:
                connection.connect(self._path)
            except OSError as error:
                connection.close()
                problem = error
            else:
                self._socket = connection
                return connection
        raise OSError(problem.errno, f"no syslog daemon accepts connections at {self._path}")

    def close(self) -> None:
        """Disconnect. Idempotent."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class SyslogHandler(LineHandler):
    """Sends the log to syslog, with facility, severity and the tag ``NAME[PID]:`` before each line."""

    def __init__(self, facility: int, name: str, path: str) -> None:
        super().__init__(LineWriter(SyslogSocket(path)))
        self._facility = facility
        self._tag = f"{name}[{os.getpid()}]:".encode()

    @override
    def line_of(self, record: logging.LogRecord) -> bytes:
        """See :meth:`LineHandler.line_of`."""
        severity = next((value for level, value in _SEVERITIES if record.levelno >= level), SysLogHandler.LOG_DEBUG)
        return b"<%d>%b %b" % (self._facility << 3 | severity, self._tag, super().line_of(record))


_SEVERITIES = (
    (logging.CRITICAL, SysLogHandler.LOG_CRIT),
    (logging.ERROR, SysLogHandler.LOG_ERR),
    (logging.WARNING, SysLogHandler.LOG_WARNING),
    (logging.INFO, SysLogHandler.LOG_INFO),
)


def add_log_files(settings: LogFile) -> None:
    """Add the configured log destinations. Raises NodeError."""
    if settings.path:
        try:
            add_destination(LineHandler(LineWriter(RotatedFile(settings))))
        except OSError as error:
            raise NodeError(f"the log cannot be written to {settings.path}: {error.strerror or error}") from None
    if settings.syslog_facility:
        facility = SysLogHandler.facility_names.get(settings.syslog_facility.lower())
        if facility is None:
            raise NodeError(
                f"syslog_facility: {settings.syslog_facility!r} is unknown: use a facility such as LOCAL0"
            )
        add_destination(SyslogHandler(facility, settings.syslog_name, SYSLOG_PATH))
    for handler in logging.getLogger().handlers:
        handler.setFormatter(JsonFormatter() if settings.json else KeyValueFormatter())
