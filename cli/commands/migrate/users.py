"""Lets root handle an agent's files with only that agent's permissions, because its user may have planted links."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec


class User(msgspec.Struct, frozen=True):
    """The credentials of a process."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()

    @classmethod
    def owning(cls, path: Path) -> User:
        """Return the owner of a path itself, or of its directory if it does not exist. Raises OSError."""
        owner = path.lstat() if os.path.lexists(path) else path.parent.stat()
        return cls(owner.st_uid, owner.st_gid)

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Act as this user, if this process is root."""
        if os.geteuid() != 0 or self.uid == 0:
            yield
            return
        gid = os.getegid()
        groups = os.getgroups()
        os.setgroups(self.groups)
        os.setegid(self.gid)
        os.seteuid(self.uid)
        try:
            yield
        finally:
            os.seteuid(0)
            os.setegid(gid)
            os.setgroups(groups)
