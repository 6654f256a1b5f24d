"""A file that lines are appended to, whatever others do to it: they rotate, truncate or delete it, or its folder."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress

from proxy.logs.line_writer import write_some

PASSING = frozenset(
    (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS, errno.ESTALE, errno.ENXIO, errno.EMFILE, errno.ENFILE)
)
"""Errors of a disk, a pipe or this host, and not of a path. They keep nothing from starting."""
_OWN = {"/dev/stdout": 1, "/dev/stderr": 2}
"""Output of this process by path. It may be a socket, which cannot be opened."""


class LineFile:
    """A file by its path: where another one, or none, has taken its place, that is opened or made."""

    def __init__(self, path: str, mode: int = 0o644, *, make_folder: bool = False) -> None:
        """Open the file. Raises OSError, but for :data:`PASSING` errors: then each write tries again."""
        self.name, self._mode = path, mode
        self._descriptor = -1
        self._opened: tuple[int, int] | None = None
        """Device and inode of the open file."""
        try:
            if make_folder:
                self._make_folder()
            self._open()
        except OSError as error:
            if error.errno not in PASSING:
                raise

    def _open(self) -> None:
        if self.name in _OWN:
            fresh = os.dup(_OWN[self.name])
        else:
            # Without waiting for the reader of a named pipe.
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK
            fresh = os.open(self.name, flags, self._mode)
        self.close()
        self._descriptor = fresh
        self._opened = _identity(os.fstat(fresh))

    def _make_folder(self) -> None:
        os.makedirs(os.path.dirname(self.name) or ".", exist_ok=True)

    def is_regular(self) -> bool:
        """Whether it is a file on a disk, and not a pipe or terminal."""
        return self._descriptor >= 0 and stat.S_ISREG(os.fstat(self._descriptor).st_mode)

    def size(self) -> int:
        """Return how many bytes the open file has."""
        return os.fstat(self._descriptor).st_size

    def write(self, lines: memoryview) -> int:
        """Append some of the lines; return how many bytes. Raises OSError."""
        self.follow()
        return write_some(self._descriptor, lines) if lines else 0

    def follow(self) -> None:
        """Open the file that has the path now. Raises OSError where there is none and none can be made."""
        with suppress(OSError):
            if self._descriptor >= 0 and _identity(os.stat(self.name)) == self._opened:
                return
        try:
            self._make_folder()
            self._open()
        except OSError:
            if self._descriptor < 0 or not os.fstat(self._descriptor).st_nlink:
                raise
            # It was moved, and its successor cannot be opened: lines go on to where it is now.

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
