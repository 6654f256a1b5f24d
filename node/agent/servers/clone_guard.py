"""Keeps a copy of a client agent's host from taking the original's node.

A copy has the original's certificate and node ID, so it looks like the original at a new address. An agent that has
lost its previous address therefore sends nothing until the leader confirms that its node's heartbeats have stopped.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from node.backend.protocol.declarations import encode_rpc
from node.backend.protocol.host_rpcs import AwaitHeartbeat
from node.backend.protocol.wire import OPERATOR, OperatorRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import ClonedHost
from node.host.addresses import has_address
from node.host.files import Unwritable, write_private
from node.host.paths import exists
from node.host.stored_files import read_stored_text

log = logging.getLogger("lictor.client")

SOURCE_FILE = "agent/source-address"
"""In the node's data directory: the address from which it last connected."""
COPY_FILE = "agent/copy-of"
"""Names the original. It outlasts a restart, or the copy would take over when the original reboots."""
HEARD_TTLS = 1.5
"""How long heartbeats must keep arriving. The first few may be this agent's own, from its old address."""


def reject_known_copy(data_dir: Path) -> None:
    """Raise ClonedHost if this node was found to be a copy."""
    if exists(file := data_dir / COPY_FILE):
        raise _copy_error(file, file.read_text(errors="replace"))


def _copy_error(file: Path, original: str) -> ClonedHost:
    return ClonedHost(f"{original} was running with the same identity", f"delete {file}")


class CloneGuard:
    """Checks each new connection to a server before it is used."""

    def __init__(
        self,
        data_dir: Path,
        node_id: str,
        node_ttl_s: float,
        on_moved: Callable[[], None],
        on_copy: Callable[[ClonedHost], None],
    ) -> None:
        """Raises ClonedHost."""
        reject_known_copy(data_dir)
        self._data_dir = data_dir
        self._node_id = node_id
        self._node_ttl_s = node_ttl_s
        self._source = read_stored_text(data_dir / SOURCE_FILE, "Unless this host is a copy of another, delete it")
        self._on_moved = on_moved
        """Called when this host turns out to be the original, at a new address."""
        self._on_copy = on_copy

    async def check(self, connection: ClientConnection) -> None:
        """Return if this agent may use its identity. Raises ClonedHost, or another NodeError if that is unknown."""
        source = connection.local_address
        if source == self._source:
            return
        if self._source and not await asyncio.to_thread(has_address, self._source):
            if original := await self._running_original(connection):
                await self._save(COPY_FILE, original)
                error = _copy_error(self._data_dir / COPY_FILE, original)
                self._on_copy(error)
                raise error
            log.info("this host has moved from %s to %s", self._source, source)
            self._on_moved()
        self._source = source
        await self._save(SOURCE_FILE, source)

    async def _running_original(self, connection: ClientConnection) -> str:
        """Describe the host that keeps sending this node's heartbeats; empty if there is none."""
        spec = AwaitHeartbeat.spec
        body = encode(OperatorRequest(spec.name, encode_rpc(AwaitHeartbeat(self._node_id)), token=""))
        loop = asyncio.get_running_loop()
        certain_at = loop.time() + HEARD_TTLS * self._node_ttl_s
        while True:
            is_certain = loop.time() >= certain_at
            original = decode(await connection.call(OPERATOR, body, spec.timeout_s), str)
            if is_certain or not original:
                return original

    async def _save(self, name: str, text: str) -> None:
        try:
            await asyncio.to_thread(write_private, self._data_dir / name, text.encode())
        except Unwritable as error:
            log.warning("%s", error)
