"""A server that starts with its state at a new address may be a copy. Two processes must not vote under one ID."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from node.config.settings import ClusterConfig, NodeConfig
from node.config.state_ownership import certified_name
from node.errors import Refused
from node.host.files import write_private
from node.host.paths import exists
from node.security.tls.contexts import TlsFiles
from node.server.membership.discovery import PAUSED_WAIT_S, Discovery, Presence, duplicate_error
from node.server.membership.remembered_members import RememberedMembers
from raftstate.model.reason_codes import DUPLICATE_SERVER
from raftstate.raft.membership import Member
from raftstate.replica.replica import Replica

log = logging.getLogger("lictor.server")

COPY_FILE = "copy-of-server"
"""It marks a copy, or an original that was replaced. Either would otherwise take over when the member reboots."""
RETRY_S = 3.0


async def require_moved(previous: Member, node: NodeConfig, replica: Replica, discovery: Discovery) -> None:
    """Return once the server is gone from its previous address. Raises Refused, OSError."""
    async with remembering_duplicate(node):
        if await _settled_presence(previous, replica, discovery) is Presence.RUNNING:
            raise duplicate_error(previous, node.rpc_endpoint)


@asynccontextmanager
async def remembering_duplicate(node: NodeConfig) -> AsyncIterator[None]:
    """If the block finds another running server with this one's ID, keep later starts from taking its place."""
    try:
        yield
    except Refused as error:
        if error.reason == DUPLICATE_SERVER:
            await asyncio.to_thread(write_private, node.data_dir / COPY_FILE, str(error).encode())
            await asyncio.to_thread(refuse_known_copy, node)
        raise


def refuse_known_copy(node: NodeConfig) -> None:
    """Raise Refused if this server has ever found another one with its ID. Blocks on disk I/O."""
    file = node.data_dir / COPY_FILE
    if exists(file):
        raise Refused(f"{file.read_text(errors='replace')}. If this one replaces the other for good, delete {file}")


def may_be_copy(config: ClusterConfig, node: NodeConfig) -> bool:
    """Whether the member with this server's ID may be another host. Blocks on disk I/O, and raises NodeError."""
    own_id = certified_name(node.data_dir) or node.name
    members = RememberedMembers(TlsFiles(config.tls_dir).members(own_id)).members
    has_moved = any(member.id == own_id and member.address != node.rpc_endpoint for member in members)
    return has_moved or exists(node.data_dir / COPY_FILE)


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
