"""The file operations that durability needs: an interface, and its implementation on the operating system.

Everything in `raftstate` that must survive a crash goes through `Disk`, so that the simulation can substitute a disk
that loses or tears whatever was not synced.
"""

import os
from typing import Protocol


class DiskFile(Protocol):
    """A file open for appending."""

    def append(self, data: bytes) -> None:
        """Write all of `data` at the end. Raises OSError, in which case part of it may have been written."""

    def overwrite(self, data: bytes) -> None:
        """Replace the start of the file in place, with at most a sector of data. Raises OSError."""

    def sync(self) -> None:
        """Call fdatasync. Once this returns, the appended data survives a power failure. Raises OSError."""

    def descriptor(self, size: int) -> int:
        """Return the file descriptor, for an fdatasync that bypasses `sync`, or -1 if there is none.

        It also returns -1 if appending `size` more bytes would allocate disk space instead of only using the page
        cache.
        """

    def close(self) -> None:
        """Close the file without syncing."""


class Disk(Protocol):
    """A minimal file system. Paths are plain strings, and errors are OSError.

    Durability follows POSIX: file contents need `DiskFile.sync`, and names (after create, rename or remove) need
    `sync_dir` of their directory. Without these, a crash may keep, lose or tear any of it, in any order.
    """

    def make_dir(self, path: str) -> None:
        """Create the directory with its parents, durably. It may already exist."""

    def create(self, path: str, preallocate: int = 0) -> DiskFile:
        """Create an empty file, replacing any file of that name.

        Space is allocated `preallocate` bytes at a time, so that most syncs do not change the file's size, which
        would cost a file system journal commit. Until the file is closed, zeros may follow its data.
        """

    def open_append(self, path: str, preallocate: int = 0) -> DiskFile:
        """Open an existing file for appending; `preallocate` is as for `create`."""

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        """Return up to `size` bytes from `offset`, or the rest of the file if `size` is None."""

    def size(self, path: str) -> int:
        """Length of the file in bytes."""

    def rename(self, source: str, target: str) -> None:
        """Atomically give `source` the name `target`, replacing a file of that name."""

    def listdir(self, path: str) -> list[str]:
        """Names of the files in a directory, sorted."""

    def remove(self, path: str) -> None:
        """Unlink a file."""

    def sync_dir(self, path: str) -> None:
        """Make the names in this directory durable."""


def write_durably(disk: Disk, path: str, data: bytes) -> None:
    """Atomically and durably replace a small file. Raises OSError."""
    file = disk.create(path + ".new")
    try:
        file.append(data)
        file.sync()
    finally:
        file.close()
    disk.rename(path + ".new", path)
    disk.sync_dir(os.path.dirname(path))


ASYNC_SYNC = True
"""Whether files may be synced with the kernel's asynchronous I/O. Tests that simulate the disk turn it off."""


def sync_data(fd: int) -> None:
    """fdatasync a descriptor from `DiskFile.descriptor`. Blocks. Raises OSError."""
    os.fdatasync(fd)


class _RealFile:
    def __init__(self, fd: int, end: int = 0, preallocate: int = 0) -> None:
        self._fd, self._end, self._preallocate = fd, end, preallocate
        self._allocated = end

    def append(self, data: bytes) -> None:
        if self._preallocate and self._end + len(data) > self._allocated:
            self._allocate(len(data))
        view = memoryview(data)
        while view:
            written = os.pwrite(self._fd, view, self._end)
            self._end += written
            view = view[written:]

    def overwrite(self, data: bytes) -> None:
        os.pwrite(self._fd, data, 0)

    def _allocate(self, size: int) -> None:
        preallocate = max(self._preallocate, size)
        try:
            os.posix_fallocate(self._fd, self._end, preallocate)
        except OSError:  # file systems decline in many ways, and a real fault also fails the write or the sync
            self._preallocate = 0  # grow with each append instead
        else:
            self._allocated = self._end + preallocate

    def sync(self) -> None:
        sync_data(self._fd)

    def descriptor(self, size: int) -> int:
        return self._fd if ASYNC_SYNC and self._end + size <= self._allocated else -1

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            try:
                if self._allocated > self._end:
                    os.ftruncate(fd, self._end)
            finally:
                os.close(fd)


class RealDisk:
    """The operating system's files: mode 0600 in directories of mode 0700, closed on exec."""

    def make_dir(self, path: str) -> None:
        if os.path.isdir(path):
            return
        parent = os.path.dirname(os.path.abspath(path))
        self.make_dir(parent)
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            return
        self.sync_dir(parent)

    def create(self, path: str, preallocate: int = 0) -> DiskFile:
        try:
            os.unlink(path)  # never write into an inode that someone may still be reading
        except FileNotFoundError:
            pass
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        return _RealFile(os.open(path, flags, 0o600), 0, preallocate)

    def open_append(self, path: str, preallocate: int = 0) -> DiskFile:
        fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        return _RealFile(fd, os.fstat(fd).st_size, preallocate)

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            remaining = os.fstat(fd).st_size - offset if size is None else size
            parts: list[bytes] = []
            while remaining > 0:
                part = os.pread(fd, remaining, offset)
                if not part:
                    break
                parts.append(part)
                offset += len(part)
                remaining -= len(part)
            return b"".join(parts)
        finally:
            os.close(fd)

    def size(self, path: str) -> int:
        return os.stat(path).st_size

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def remove(self, path: str) -> None:
        os.unlink(path)

    def sync_dir(self, path: str) -> None:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
