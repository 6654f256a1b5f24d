"""Finds out when the indexes that a client agent has seen have lost their meaning.

That is so if the cluster has another ID or another incarnation (`node.server.backend.incarnation`), or if its leader
is behind this agent. The last test covers VMs that were reverted with their memory.

Nothing is reset without a consistent read, whose index all later results must reflect. So a follower that lags, or a
leader that was replaced, cannot take the agent back in time.

In a new incarnation, this happens to whatever keeps an index or a position:

- The lowest index that an agent's stale reads accept: It becomes the leader's index.
- Cached queries, large results and token lookups: They are dropped. The last known permissions are kept for an
  outage.
- Views, and with them DNS and ``?cached``: They subscribe again for all rows, and serve the old ones until then.
- The caches on disk: They follow the views. After a restart, a file yields to any server that has a leader.
- Anti-entropy: It forgets its last write and its rejections, and compares all rows.
- Blocking queries, also those of the web UI and the Kubernetes sync: They return. One that arrives later with a lost
  index returns soon.
- Proxies' streams, xDS and leaf certificates: They follow the views. The agent numbers their versions itself.
- The cluster's settings, node CAs and external checks: Their versions are only compared for equality.
- Replication from another datacenter: It trusts an index only on the connection that has returned it.
- Watches on other datacenters and peers: For a result that seems older, they ask that cluster's leader.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import NamedTuple

from node.backend.interface import QUERY_TIMEOUT_S
from node.backend.protocol.wire import INDEX_PROBE, QUERY, HeartbeatReply, QueryReply, QueryRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import NodeError
from node.tasks import Tasks

log = logging.getLogger("lictor.rpc")

_PROBE = encode(QueryRequest(*INDEX_PROBE, "consistent", token="", is_limited=False))


class _Identity(NamedTuple):
    """A part is empty while no server has reported it."""

    cluster_id: str = ""
    incarnation: bytes = b""

    def updated(self, reply: HeartbeatReply) -> _Identity:
        return _Identity(reply.cluster_id or self.cluster_id, reply.incarnation or self.incarnation)

    def is_replaced_by(self, other: _Identity) -> bool:
        return any(old and old != new for old, new in zip(self, other, strict=True))


class IncarnationMonitor:
    """Asks the leader once for each connection, and for each new identity. ``on_change`` resets the agent."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self.changes = 0
        self.first_index = 0
        """The leader's index when it confirmed the last change."""
        self._highest_index = 0
        self._identity = _Identity()
        self._confirmed_on: ClientConnection | None = None
        self._confirmation: asyncio.Task[None] | None = None
        self._tasks = Tasks("incarnation")

    def record_index(self, index: int) -> None:
        """Record an index that any server has returned."""
        if index > self._highest_index:
            self._highest_index = index

    def on_heartbeat(self, connection: ClientConnection, reply: HeartbeatReply) -> None:
        """Take the response of this agent's server. That also repeats a confirmation that has failed."""
        if not reply.known_leader or (self._confirmation is not None and not self._confirmation.done()):
            return
        identity = self._identity.updated(reply)
        if connection is not self._confirmed_on or identity != self._identity:
            self._confirmation = self._tasks.spawn(self._confirm(connection, identity))

    async def close(self) -> None:
        """Stop asking."""
        await self._tasks.close()

    async def _confirm(self, connection: ClientConnection, identity: _Identity) -> None:
        seen_index = self._highest_index  # a result that arrives during the read may be newer than the read
        try:
            leader_index = decode(await connection.call(QUERY, _PROBE, QUERY_TIMEOUT_S), QueryReply).applied_index
        except NodeError as error:
            log.debug("rpc: cannot read the leader's index: %s", error)
            return
        has_changed = leader_index < seen_index or self._identity.is_replaced_by(identity)
        self._identity = identity
        self._confirmed_on = connection
        if not has_changed:
            return
        log.info(
            "rpc: the servers were restarted or restored, so this agent reads everything again: it has seen "
            "index %d, and the leader is at %d",
            seen_index,
            leader_index,
        )
        self.changes += 1
        self.first_index = leader_index
        self._highest_index = leader_index
        self._on_change()
