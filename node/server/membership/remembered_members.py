"""The members that a server last saw.

They are stored beside its certificate, and not with its Raft data. So a host that has lost the data, but can still
act as that server, knows that it must not start a cluster of its own.
"""

import asyncio
import logging
import threading
from pathlib import Path

import msgspec

from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.host.files import write_private
from node.host.stored_files import Damaged, json_of, read_stored
from node.security.tls.contexts import TlsFiles
from raftstate.raft.membership import CommittedMembers, Member

log = logging.getLogger("lictor.server")
_IF_DAMAGED = (
    "Without it, this server may start an empty cluster. List the other servers in its configuration, make sure "
    "that they have a leader, and then delete the file"
)


class RememberedMembers:
    """The file of one server. The constructor blocks on disk I/O, and raises Unreadable."""

    def __init__(self, path: Path, *, is_needed: bool = False) -> None:
        """``is_needed``: the server has no Raft data from which to replace a damaged file. Then it raises Damaged."""
        self._path = path
        self.value = None
        try:
            self.value = read_stored(path, json_of(CommittedMembers), _IF_DAMAGED)
        except Damaged as error:
            if is_needed:
                raise
            log.warning("%s is damaged (%s). The running server will replace it", path, error.problem)
        self._written = self.value
        self._writing = threading.Lock()

    @property
    def members(self) -> tuple[Member, ...]:
        """The members; empty if this host has never been part of a cluster."""
        return self.value.members.all if self.value is not None else ()

    async def save(self, current: CommittedMembers) -> None:
        """Remember a membership. A read-only directory only causes a warning."""
        if self.value is None or self.value != msgspec.structs.replace(current, index=self.value.index):
            self.value = current
        if self._written is not self.value:
            await asyncio.to_thread(self._write)

    def _write(self) -> None:
        """The thread of a cancelled `save` may never run, or may overlap with the next one."""
        with self._writing:
            value = self.value
            try:
                write_private(self._path, msgspec.json.encode(value) + b"\n")
            except OSError as error:
                log.warning("server: cannot save the cluster's members, so list them all in cluster.toml: %s", error)
            self._written = value


def last_known_servers(config: ClusterConfig, node: NodeConfig) -> list[Member]:
    """Return the servers that a stopped server remembers, followed by those in its file. Raises NodeError."""
    path = TlsFiles(config.tls_dir).members(certified_name(node.data_dir) or node.name)
    configured = [Member(server.name, server.rpc_endpoint) for server in config.servers()]
    return list(dict.fromkeys([*RememberedMembers(path).members, *configured]))
