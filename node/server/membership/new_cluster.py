"""How an operator lets a server that remembers a cluster start a new one.

An empty data directory proves nothing, because its disk may not be mounted. The server therefore waits, and leaves a
file in that directory. ``lictor operator raft new-cluster`` renames the file, and the server then removes it. The
permission lasts only as long as that process, so it cannot apply to a later boot without the disk.
"""

import os
import shlex
from pathlib import Path

from node.config.settings import ClusterConfig, NodeConfig
from node.errors import NodeError, Refused
from node.host.directory import Author, HostDirectory
from node.host.paths import exists
from node.waiting import wait_until

_REFUSED = "new-cluster-refused"
_ALLOWED = "new-cluster-allowed"
RESPONSE_S = 15.0


def is_local_cluster(config: ClusterConfig) -> bool:
    """Whether one file describes a cluster on loopback. Deleting its data is the usual way to start again."""
    author = HostDirectory(config.host_directory).author()
    return (config.is_local or config.fault_injection) and author in (None, Author.OPERATOR)


def refusal(config: ClusterConfig, node: NodeConfig) -> str:
    """Return why a server waits, and what to do."""
    command = (
        "lictor",
        "operator",
        "raft",
        "new-cluster",
        "-config",
        str(config.path.absolute()),
        "-node",
        node.name,
    )
    return (
        f"a cluster has run on these servers, but {node.data_dir} has no Raft data, and neither has any other "
        "server. The data disk is probably not mounted: mount it, and restart the agent. Only if the data is lost "
        f"for good, start a new, empty cluster, and then restore a backup: {shlex.join(command)}"
    )


class Permission:
    """The server's side. Its methods block on disk I/O, and raise OSError."""

    def __init__(self, data_dir: Path) -> None:
        self._refused = data_dir / _REFUSED
        self._allowed = data_dir / _ALLOWED

    def ask(self) -> bool:
        """Return whether the operator has run the command since the last call."""
        if exists(self._allowed):
            self.withdraw()
            return True
        if not exists(self._refused):
            self._refused.touch(0o600)
        return False

    def withdraw(self) -> None:
        """Stop asking, and forget any answer."""
        self._refused.unlink(missing_ok=True)
        self._allowed.unlink(missing_ok=True)


def is_waiting(node: NodeConfig) -> bool:
    """Whether a running server waits with its `refusal`."""
    return exists(node.data_dir / _REFUSED)


def allow_new_cluster(node: NodeConfig) -> None:
    """The command's side. Return once the server has the permission. Raises NodeError."""
    allowed = node.data_dir / _ALLOWED
    try:
        os.rename(node.data_dir / _REFUSED, allowed)
    except FileNotFoundError:
        raise Refused(
            f"{node.name} is not waiting for this command, and nothing was changed. It does so only if it runs, and "
            "all servers respond and have no data: see its log, and docs/tasks/operations.md#all-disks-lost"
        ) from None
    except OSError as error:
        raise NodeError(f"cannot change {node.data_dir}: {error.strerror}; run this as the agent's user") from None
    if not wait_until(lambda: not exists(allowed), RESPONSE_S, what=node.name):
        allowed.unlink(missing_ok=True)
        raise Refused(f"{node.name} has not responded, and nothing was changed: start all servers, and try again")
