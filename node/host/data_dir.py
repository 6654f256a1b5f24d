"""A node's data directory: private to its owner, and locked by one process at a time."""

import logging
import os
import uuid
from contextlib import suppress
from pathlib import Path

from node.errors import NodeError
from node.host.directory import StateDirectory
from node.host.directory_lock import try_lock
from node.host.files import remove_unfinished, write_private

log = logging.getLogger("lictor.node")


def node_id(data_dir: Path) -> str:
    """Return the ID of the node that owns this data directory, a UUID that is generated once. Raises OSError.

    It distinguishes the node from another host with the same name.
    """
    path = StateDirectory(data_dir).node_id
    try:
        return str(uuid.UUID(path.read_text().strip()))
    except FileNotFoundError:
        pass
    except ValueError:
        log.warning("%s does not contain a UUID: generating a new node id", path)
    new_id = str(uuid.uuid4())
    write_private(path, new_id.encode())
    return new_id


class DataDirBusy(NodeError):
    """Another process has the directory open, or it cannot be used."""

    code = "data-dir"


class DataDir:
    """Holds the lock from `open` to `close`. Two processes that share one journal would corrupt it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = -1

    def open(self, *, may_be_full: bool = False) -> None:
        """Create the directory if needed, lock it, and write the pid file. Raises DataDirBusy.

        If the disk ``may_be_full``, the pid file is optional.
        """
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = os.open(self.lock_file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            is_free = try_lock(self._lock)
        except OSError as error:
            self.close()
            raise DataDirBusy(
                f"data directory {self.path} cannot be used: {error.strerror}; choose another"
            ) from None
        if not is_free:
            self.close()
            raise DataDirBusy(
                f"another process{self._holder()} uses data directory {self.path}: stop it first, or choose another"
            )
        for directory, _, _ in self.path.walk():
            remove_unfinished(directory)
        try:
            self.pid_file.write_text(f"{os.getpid()}\n")
        except OSError as error:
            if may_be_full:
                log.warning("%s cannot be written: %s", self.pid_file, error.strerror)
                return
            self.close()
            raise DataDirBusy(
                f"data directory {self.path} cannot be written: {error.strerror}; free some space, or choose another"
            ) from None

    @property
    def lock_file(self) -> Path:
        """The process that uses the directory keeps it open."""
        return self.path / "lock"

    def is_locked(self) -> bool:
        """Whether a process uses the directory. One that opens it at this very moment fails."""
        with suppress(OSError), self.lock_file.open("rb") as file:
            return not try_lock(file, shared=True)
        return False

    @property
    def pid_file(self) -> Path:
        """Holds the pid of the process that uses the directory."""
        return self.path / "agent.pid"

    def _holder(self) -> str:
        try:
            return f" (pid {int(self.pid_file.read_text())})"
        except OSError, ValueError:
            return ""

    def close(self) -> None:
        """Release the lock."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
