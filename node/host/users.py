"""Lets root handle an agent's files with only that agent's permissions, because its user may have planted links."""

import os
import pwd
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec

from node.host.errors import HostError
from node.host.paths import exists


class User(msgspec.Struct, frozen=True):
    """The credentials of a process."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()

    @classmethod
    def owning(cls, path: Path) -> User:
        """Return the owner of a path itself, or of its directory if it does not exist. Raises OSError."""
        owner = path.lstat() if exists(path, follow_symlinks=False) else path.parent.stat()
        return cls(owner.st_uid, owner.st_gid)

    @classmethod
    def of_directory(cls, directory: Path) -> User:
        """Return the owner of a directory, which may be behind a symbolic link. Raises OSError."""
        owner = directory.stat()
        return cls(owner.st_uid, owner.st_gid)

    def with_groups(self) -> User:
        """Return this user with the groups of its account, if it has one."""
        try:
            name = pwd.getpwuid(self.uid).pw_name
        except KeyError:
            return self
        return User(self.uid, self.gid, tuple(os.getgrouplist(name, self.gid)))

    def process_options(self) -> dict[str, Any]:
        """Return the arguments of `subprocess.Popen` that start a process as this user, if this one is root."""
        if os.geteuid() != 0:
            return {}
        return {"user": self.uid, "group": self.gid, "extra_groups": self.groups if self.uid else None}

    @contextmanager
    def acting(self) -> Iterator[None]:
        """Act as this user, if this process is root. Root keeps its groups: some containers forbid changing them."""
        if os.geteuid() != 0:
            yield
            return
        with ExitStack() as restore:
            if self.uid:
                groups = os.getgroups()
                os.setgroups(self.groups)
                restore.callback(os.setgroups, groups)
            restore.callback(os.setegid, os.getegid())
            os.setegid(self.gid)
            restore.callback(os.seteuid, 0)
            os.seteuid(self.uid)
            yield


@contextmanager
def as_owner(directory: Path) -> Iterator[None]:
    """Create a data directory if needed, and act as its owner, so that the agent can read the new files.

    Raises HostError, also for an OSError in the block.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        owner = User.of_directory(directory)
        if os.geteuid() not in (0, owner.uid):
            raise HostError(f"{directory} belongs to another user: run this as root, or choose another -data-dir")
        with owner.acting():
            yield
    except OSError as error:
        raise HostError(f"cannot set up {directory}: {error}") from None
