"""Compares this server's clock with the other servers', before a decision that a wrong clock would make permanent."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

import msgspec

from node.backend.protocol import wire
from node.errors import NodeError, Refused
from node.host.x509 import SKEW

if TYPE_CHECKING:
    from node.server.backend.peers import PeerConnections
    from raftstate.replica.replica import Replica

TIMEOUT_S = 0.5
"""Below `leader_duties.STALL_S`, because the leader's other duties wait for this check."""


async def require_agreed_clock(replica: Replica, peers: PeerConnections) -> None:
    """Raise Refused unless most of the servers that respond, including this one, agree with this server's clock."""
    others = [member for member in replica.members() if member.id != replica.id]
    offsets_s = await asyncio.gather(*(_offset_s(peers, member.id, member.address) for member in others))
    known = {member.id: offset for member, offset in zip(others, offsets_s, strict=True) if offset is not None}
    differing = sorted(name for name, offset_s in known.items() if abs(offset_s) > SKEW.total_seconds())
    if 2 * len(differing) > len(known):
        raise Refused(
            f"the clock of {replica.id} differs from that of {', '.join(differing)} by "
            f"{abs(known[differing[0]]):.0f} s, so it does not rotate the CA, or delete expired tokens and roots: "
            "synchronize the servers' clocks with NTP",
            http_status=409,
        )


async def _offset_s(peers: PeerConnections, server: str, address: str) -> float | None:
    """Return how far a server's clock is ahead of this one's; None if that is not known."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            connection = await peers.get(server, address)
            now = msgspec.msgpack.decode(await connection.call(wire.HEARTBEATS, wire.encode([]), TIMEOUT_S))
    except (NodeError, TimeoutError):
        return None
    return now - time.time() if isinstance(now, float) else None  # an older release responds with `true`
