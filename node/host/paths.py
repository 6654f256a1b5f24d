"""Tells whether files exist. Without permission to find out, these functions raise `Inaccessible`.

``pathlib``, ``os.path`` and ``glob`` report such a file as missing. That is only right for a hint or a search, never
for a decision to create, overwrite, start empty or skip a guard. All functions block, and may raise other OSErrors.
"""

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path
from typing import override

from raftstate.user_errors import UserFacingError

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


class Inaccessible(UserFacingError, PermissionError):
    """A directory may not be entered or listed."""

    @override
    def __str__(self) -> str:
        return f"cannot access {self.filename} ({self.strerror}): run this as its owner, or correct the permissions"


def exists(path: Path | str, *, follow_symlinks: bool = True) -> bool:
    """Whether anything is at a path."""
    return _mode(path, follow_symlinks=follow_symlinks) is not None


def is_file(path: Path | str) -> bool:
    """Whether a path resolves to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def is_dir(path: Path | str) -> bool:
    """Whether a path resolves to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted paths below a directory that match a pattern such as ``data/*/agent``, without ``**``."""
    found = [directory]
    for part in pattern.split("/"):
        found = [parent / name for parent in found for name in _names(parent) if fnmatchcase(name, part)]
    return found


def _mode(path: Path | str, *, follow_symlinks: bool = True) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        _require_missing(error)
    except ValueError:  # no path contains NUL
        pass
    return None


def _names(directory: Path) -> list[str]:
    try:
        names = os.listdir(directory)
    except OSError as error:
        _require_missing(error)
        return []
    return sorted(set(names) - {"lost+found"})  # at a mount point, and only root may enter it


def _require_missing(error: OSError) -> None:
    if isinstance(error, PermissionError):
        raise Inaccessible(error.errno, error.strerror, error.filename) from None
    if error.errno not in _MISSING:
        raise error


def files_at(path: str | Path) -> list[Path]:
    """Return the files in a directory, or else the path itself. Raises OSError."""
    return list(filter(os.path.isfile, matching(Path(path), "*"))) if os.path.isdir(path) else [Path(path)]
