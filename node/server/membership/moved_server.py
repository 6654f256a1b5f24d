"""A server that starts with its state at a new address may be a copy. Two processes must not vote under one ID."""

from __future__ import annotations

import asyncio
import logging

from node.config.settings import NodeConfig
from node.errors import Refused
from node.host.files import write_private
from node.server.membership.discovery import PAUSED_WAIT_S, Discovery, Presence, duplicate_error
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

COPY_FILE = "copy-of-server"
"""It outlasts a restart, or the copy would take over when the original reboots."""
RETRY_S = 3.0


async def require_moved(previous: Member, node: NodeConfig, replica: Replica, discovery: Discovery) -> None:
    """Return once the server is gone from its previous address. Raises Refused, OSError."""
    file = node.data_dir / COPY_FILE
    if not file.exists():
        if await _settled_presence(previous, replica, discovery) is not Presence.RUNNING:
            return
        await asyncio.to_thread(write_private, file, str(duplicate_error(previous, node.rpc_endpoint)).encode())
    evidence = await asyncio.to_thread(file.read_text)
    raise Refused(f"{evidence}. If this one replaces the original for good, delete {file}")


async def _settled_presence(previous: Member, replica: Replica, discovery: Discovery) -> Presence:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + PAUSED_WAIT_S
    while (presence := await discovery.presence(previous)) is Presence.PAUSED and loop.time() < deadline:
        if not replica.wait_reason:
            replica.wait_reason = (
                f"it may be a copy of a paused server, because its previous address, {previous.address}, accepts "
                f"connections. If it is a copy, stop it. Otherwise, it starts within {PAUSED_WAIT_S / 60:g} minutes"
            )
            log.warning("server: %s is waiting: %s", previous.id, replica.wait_reason)
        await asyncio.sleep(RETRY_S)
    return presence
