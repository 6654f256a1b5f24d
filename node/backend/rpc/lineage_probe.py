"""Asks a server of another cluster for its lineage. Nothing else is sent there."""

from node.backend.protocol.lineage import UNKNOWN_ANCESTOR, Lineage
from node.backend.protocol.wire import HEARTBEAT, Heartbeat, HeartbeatReply, decode, encode
from node.backend.rpc.client import ClientConnection

PROBE_NODE_ID = "visitor"
"""The node ID in a heartbeat that only asks for a cluster's lineage. No server counts it as a sign of life."""
TIMEOUT_S = 2.0


async def probe_lineage(
    connection: ClientConnection, refused: Lineage = (), *, has_moved: bool = False
) -> HeartbeatReply:
    """Return what the server would tell its own agents. See `Heartbeat` for the rest. Raises NodeError."""
    if has_moved:
        heartbeat = Heartbeat(node_id=PROBE_NODE_ID, refused_after_move=refused)
    else:
        heartbeat = Heartbeat(node_id=PROBE_NODE_ID, refused=refused)
    return decode(await connection.call(HEARTBEAT, encode(heartbeat), TIMEOUT_S), HeartbeatReply)


def reported_lineage(reply: HeartbeatReply) -> Lineage:
    """Return a server's lineage. A cluster that reports none may have been recovered from any other."""
    return reply.lineage or (UNKNOWN_ANCESTOR, reply.cluster_id)
