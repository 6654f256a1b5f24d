"""Lets an input file be a pipe, such as ``<(command)``, which can be read only once.

The first read copies the pipe to an anonymous file in memory. Later reads use that copy, and so does a child process
that is started with `inheritance`.
"""

import errno
import json
import os
import stat
from pathlib import Path

from proxy.net.syscalls import memfd_create

BYTES_MAX = 64 << 20
SNAPSHOT_BYTES_MAX = 4 << 30
_BLOCK_BYTES = 1 << 16
_VARIABLE = "LICTOR_PIPE_COPIES"

_inherited: dict[str, int] = json.loads(os.environ.pop(_VARIABLE, "{}"))
"""The descriptors of the parent's copies, by path."""
_copies: dict[tuple[str, int], int] = {}
"""The descriptors of this process's copies, by the pipe's path and inode."""


def is_pipe(path: str | Path) -> bool:
    """Whether a path names a pipe."""
    try:
        return stat.S_ISFIFO(os.stat(path).st_mode)
    except OSError, ValueError:
        return False


def base_directory(path: Path) -> Path:
    """Return the directory that relative paths in a file refer to: the current one for ``/dev/fd/N``."""
    return Path.cwd() if is_pipe(path) and path.is_symlink() else path.absolute().parent


def rereadable(path: str | Path, bytes_max: int = BYTES_MAX) -> Path:
    """Return the path itself, or for a pipe that of its copy, which lasts as long as this process. Raises OSError."""
    name = str(path)
    if name in _inherited:
        return _path_of(_inherited[name])
    if not is_pipe(name):
        return Path(name)
    key = name, os.stat(name).st_ino
    if key not in _copies:
        _copies[key] = _copy(name, bytes_max)
    return _path_of(_copies[key])


def inheritance() -> tuple[dict[str, str], list[int]]:
    """Return the environment variables and descriptors with which another Lictor process reads the same copies."""
    descriptors = _inherited | {name: descriptor for (name, _), descriptor in _copies.items()}
    variables = {_VARIABLE: json.dumps(descriptors)} if descriptors else {}
    return variables, list(descriptors.values())


def _path_of(descriptor: int) -> Path:
    return Path("/proc/self/fd").resolve() / str(descriptor)


def _copy(name: str, bytes_max: int) -> int:
    with open(name, "rb") as pipe, open(memfd_create("input"), "wb") as copy:
        while block := pipe.read(_BLOCK_BYTES):
            copy.write(block)
            if copy.tell() > bytes_max:
                raise OSError(errno.EFBIG, f"the pipe has more than {bytes_max >> 20} MiB", name)
        return os.dup(copy.fileno())
