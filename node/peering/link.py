"""One server's connections for one peering.

The side that used the token opens them all, in pairs: on one connection it sends the requests, and on the other, the
*reverse* connection, it serves them. Only the side that generated the token has to be reachable.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from node.config import SERVER
from node.errors import NodeError, NoLeader, PkiError, TimedOut, Unreachable
from node.peering.connections import ExportConnection, ImportConnection
from node.peering.dialing import DIAL_TIMEOUT_S, dial_peer
from node.peering.exporting import Exports
from node.peering.messages import (
    HEARTBEAT,
    QUERY,
    WATCH,
    Heartbeat,
    HeartbeatReply,
    LinkReport,
    fingerprint,
    printable,
)
from node.peering.own_cluster import OwnCluster
from node.protocol import decode, encode
from node.rpc.client import ClientConnection, Handshake
from node.rpc.connection import FrameConnection
from node.rpc.listener import LinkEndpoint
from node.rpc.server import Call, Methods
from node.tasks import Tasks, wait_for_event
from node.tls.contexts import ALPN_LINK, PEERING_ORIGIN, REVERSE_SUFFIX, Peer, peer_of
from raftstate.model.link import SERVERS_MAX
from raftstate.model.peering import PeerDescription, Peering

log = logging.getLogger("lictor.peering")

HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S = 1.0, 2.0
RETRY_S_MIN, RETRY_S_MAX, TOMBSTONE_RETRY_S_MAX = 0.05, 2.0, 10.0
CONNECTIONS_MAX = 4 * SERVERS_MAX
"""Accepted connections of one peer. A new one beyond this closes the oldest."""
RTT_WEIGHT = 0.25


class PeerLink:
    """The connections of a peering that is established, or deleted without the peer knowing."""

    def __init__(self, own: OwnCluster, row: Peering, tasks: Tasks, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when a connection comes up or ends, or the peer has news."""
        self.row, self._own, self._tasks, self._on_change = row, own, tasks, on_change
        self.error = ""
        """Why the last connection failed."""
        self.was_acknowledged = False
        """Whether the peer knows that this side has deleted the peering."""
        self._replies: dict[ClientConnection, HeartbeatReply] = {}
        """The connections that can carry requests, each with its last heartbeat."""
        self._connections: dict[FrameConnection, None] = {}
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._rtt_s = self._heartbeat_at = self._sent_at = 0.0
        self._acknowledged = ""
        self._is_closed = False
        self._methods = Methods()
        self._methods.add_immediate(HEARTBEAT, self._answer_heartbeat)
        if row.is_established:
            exports = Exports(own.local.backend, row)
            self._methods.add(QUERY, exports.query)
            self._methods.add_stream(WATCH, exports.watch)
        self.update(row)

    @property
    def _remote(self) -> PeerDescription:
        assert self.row.remote is not None
        return self.row.remote

    def update(self, row: Peering) -> None:
        """Follow a change of the peer's addresses or CAs, or of this server's certificate."""
        self.row, self._contexts = row, {}
        addresses = set(self._remote.addresses if row.dials else ())
        for address in addresses - self._dialers.keys():
            self._dialers[address] = self._tasks.spawn(self._keep_dialing(address))
        self._drop_old_addresses(keep=SERVERS_MAX)

    def _drop_old_addresses(self, keep: int) -> None:
        """Stop dialing the addresses that the peer no longer has, except the newest ``keep``.

        They stay until a current one works, because only a working link can tell this side of a correction.
        """
        old = [address for address in self._dialers if address not in self._remote.addresses]
        for address in old[: max(0, len(old) - keep)]:
            self._dialers.pop(address).cancel()

    def close(self) -> None:
        """Close all connections, which ends the peer's watches and this cluster's."""
        self._is_closed = True
        for task in self._dialers.values():
            task.cancel()
        for connection in tuple(self._connections):
            connection.abort()

    def best(self) -> tuple[ClientConnection, HeartbeatReply] | None:
        """Return the connection for requests, preferably to the peer's leader, and its last heartbeat."""
        usable = (item for item in self._replies.items() if not item[0].closed)
        return max(usable, key=lambda item: (item[1].is_leader, item[1].known_leader), default=None)

    def report(self) -> LinkReport:
        """Return the link's state."""
        read_at = max((connection.last_read_at for connection in self._connections), default=0.0)
        received_at = time.time() - (asyncio.get_running_loop().time() - read_at) if read_at else self._heartbeat_at
        return LinkReport(self._rtt_s, self._heartbeat_at, received_at, self._sent_at, self._acknowledged)

    # -- connections -----------------------------------------------------------------------------------------------

    def _context(self, origin: str = "") -> ssl.SSLContext:
        if origin not in self._contexts:
            self._contexts[origin] = self._own.context(self._remote, origin)
        return self._contexts[origin]

    def _blocked(self, server: str) -> bool:
        return self._own.local.blocked(server) or self._own.local.blocked(f"*.{self.row.name}.peer")

    def _name(self, peer: Peer) -> Peer:
        """Return a peer's server under a name and role that no node of this cluster can have."""
        return Peer(f"{peer.node}.{self.row.name}.peer", "peer", "")

    def _serving(self, peer: Peer, ended: asyncio.Event) -> ExportConnection:
        on_end = partial(self._on_end, ended)
        connection = ExportConnection(
            self._name(peer), self._methods, self._tasks, blocked=self._blocked, on_end=on_end
        )
        self._connections[connection] = None
        return connection

    def _calling(self, peer: Peer, ended: asyncio.Event) -> ImportConnection:
        connection = ImportConnection(self._name(peer), blocked=self._blocked, on_end=partial(self._on_end, ended))
        self._connections[connection] = None
        return connection

    def _on_end(self, ended: asyncio.Event, connection: FrameConnection) -> None:
        self._connections.pop(connection, None)
        ended.set()

    def endpoint(self, *, reverse: bool) -> LinkEndpoint:
        """Return how to accept a connection that claims to be for this peering. Raises PkiError."""
        return LinkEndpoint(self._context(), partial(self._accept, reverse))

    def _accept(self, reverse: bool, ssl_object: Any) -> FrameConnection:
        peer, ended = peer_of(ssl_object, self._remote.datacenter), asyncio.Event()
        if peer.role != SERVER:
            raise PkiError(f"it is a {peer.role} of the peer {self.row.name}: only servers may use a link")
        if self._is_closed:
            raise PkiError(f"the peering {self.row.name} was changed during the handshake")
        if len(self._connections) >= CONNECTIONS_MAX:
            next(iter(self._connections)).abort()
        if not reverse:
            return self._serving(peer, ended)
        connection = self._calling(peer, ended)
        self._tasks.spawn(self._send_heartbeats(connection, ended))
        return connection

    async def _dial(self, address: str, suffix: str) -> Handshake:
        if self._blocked(""):
            raise Unreachable(f"{address} cannot be reached: simulated partition")
        context = self._context(PEERING_ORIGIN + self.row.peer_id + suffix)
        return await dial_peer(self._remote, address, self._own.outgoing_gateway(), context, ALPN_LINK)

    async def _keep_dialing(self, address: str) -> None:
        """Keep a pair of connections to an address. When one of them ends, both are replaced."""
        failures, loop = 0, asyncio.get_running_loop()
        while True:
            serving, ended, started_at = None, asyncio.Event(), loop.time()
            try:
                tls = await self._dial(address, REVERSE_SUFFIX)
                serving = tls.attach(self._serving(tls.peer, ended))
                tls = await self._dial(address, "")
                await self._send_heartbeats(tls.attach(self._calling(tls.peer, ended)), ended, address)
            except NodeError as error:
                self.error = printable(error)
            finally:
                if serving is not None:
                    serving.abort()
            was_stable = serving is not None and loop.time() - started_at > 2 * DIAL_TIMEOUT_S
            failures = 0 if was_stable else failures + 1
            limit_s = TOMBSTONE_RETRY_S_MAX if self.row.deleted_at else RETRY_S_MAX
            await asyncio.sleep(min(limit_s, RETRY_S_MIN * 2 ** min(failures, 10)) * random.uniform(0.5, 1.0))

    # -- heartbeats ------------------------------------------------------------------------------------------------

    async def _send_heartbeats(self, connection: ClientConnection, ended: asyncio.Event, address: str = "") -> None:
        """Offer a connection for requests for as long as it responds to heartbeats, then close it."""
        try:
            while not ended.is_set():
                await self._send_heartbeat(connection)
                if address in self._remote.addresses:
                    self._drop_old_addresses(keep=0)
                await wait_for_event(ended, HEARTBEAT_INTERVAL_S * random.uniform(0.8, 1.0))
            self.error = f"the connection to {connection.peer.node} was closed"
        except NodeError as error:
            self.error = printable(error)
        finally:
            connection.abort()
            if self._replies.pop(connection, None) is not None:
                self._on_change()

    async def _send_heartbeat(self, connection: ClientConnection) -> None:
        previous = self._replies.get(connection)
        started_s, self._sent_at = time.perf_counter(), time.time()
        try:
            body = await connection.call(HEARTBEAT, encode(Heartbeat(fingerprint(self._remote))), HEARTBEAT_TIMEOUT_S)
        except TimedOut:
            if previous is not None and connection.is_busy_with_transfer(HEARTBEAT_TIMEOUT_S):
                return
            raise
        reply = self._replies[connection] = decode(body, HeartbeatReply)
        self._rtt_s += (time.perf_counter() - started_s - self._rtt_s) * (1.0 if previous is None else RTT_WEIGHT)
        self._heartbeat_at = time.time()
        if reply != previous:
            self._on_change()
        others_have_leader = any(other.known_leader for other in self._replies.values())
        if previous is not None and not (reply.known_leader or previous.known_leader) and others_have_leader:
            # Watches on this connection would get no more changes. Closing it moves them to another server.
            raise Unreachable(f"{connection.peer.node} has lost contact with its leader")

    def _answer_heartbeat(self, call: Call) -> bytes:
        heartbeat, replica = decode(call.body, Heartbeat), self._own.local.replica
        self._acknowledged = heartbeat.stored
        if self.row.deleted_at:
            if heartbeat.terminated and not self.was_acknowledged:
                self.was_acknowledged = True
                self._on_change()
            return encode(HeartbeatReply(replica.is_leader, replica.leader is not None, deleted=True))
        try:
            own = self._own.describe(self.row)
        except NoLeader:
            return encode(HeartbeatReply(False, False))
        news = None if fingerprint(own) == heartbeat.stored else own
        return encode(HeartbeatReply(replica.is_leader, replica.leader is not None, news))
