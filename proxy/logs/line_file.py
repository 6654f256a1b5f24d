"""An append-only log file that survives rotation, truncation, and the deletion of the file or its directory."""

import errno
import os
import stat
from contextlib import suppress

from proxy.logs.line_writer import write_some

TRANSIENT = frozenset(
    (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ESTALE, errno.ENXIO, errno.EMFILE, errno.ENFILE)
)
"""Transient errors of a disk, a pipe or the host, as opposed to a wrong path. They do not prevent startup."""
_STANDARD_STREAMS = {"/dev/stdout": 1, "/dev/stderr": 2}
"""Paths of this process's own output, which may be a socket and so cannot be opened by path."""


class LineFile:
    """A file identified by its path. It is reopened or recreated after it is replaced or deleted."""

    def __init__(self, path: str, mode: int = 0o644, *, create_directory: bool = False) -> None:
        """Open the file. Raises OSError, except for :data:`TRANSIENT` errors, after which each write retries."""
        self.name, self._mode = path, mode
        self._descriptor = -1
        self._opened: tuple[int, int] | None = None
        """Device and inode of the open file."""
        try:
            if create_directory:
                self._create_directory()
            self._open()
        except OSError as error:
            if error.errno not in TRANSIENT:
                raise

    def _open(self) -> None:
        if self.name in _STANDARD_STREAMS:
            descriptor = os.dup(_STANDARD_STREAMS[self.name])
        else:
            # Do not wait for the reader of a named pipe.
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
            descriptor = os.open(self.name, flags, self._mode)
        self.close()
        self._descriptor = descriptor
        self._opened = _identity(os.fstat(descriptor))

    def _create_directory(self) -> None:
        os.makedirs(os.path.dirname(self.name) or ".", exist_ok=True)

    def is_regular(self) -> bool:
        """Whether it is a regular file rather than a pipe or terminal."""
        return self._descriptor >= 0 and stat.S_ISREG(os.fstat(self._descriptor).st_mode)

    def size(self) -> int:
        """Return the size of the open file in bytes."""
        return os.fstat(self._descriptor).st_size

    def write(self, lines: memoryview) -> int:
        """Append some of the data; return the number of bytes written. Raises OSError."""
        self.reopen_if_rotated()
        return write_some(self._descriptor, lines) if lines else 0

    def reopen_if_rotated(self) -> None:
        """Open or create the file that is currently at the path. Raises OSError."""
        with suppress(OSError):
            if self._descriptor >= 0 and _identity(os.stat(self.name)) == self._opened:
                return
        try:
            self._create_directory()
            self._open()
        except OSError:
            if self._descriptor < 0 or not os.fstat(self._descriptor).st_nlink:
                raise
            # The file was moved and its replacement cannot be opened, so keep writing to the moved file.

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
