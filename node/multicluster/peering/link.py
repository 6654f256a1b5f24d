"""One server's connections for one peering.

The side that used the token opens them all, in pairs: on one connection it sends the requests, and on the other, the
*reverse* connection, it serves them. Only the side that generated the token has to be reachable.
"""

import asyncio
import logging
import math
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from node.backend.protocol.lineage import ancestor_ids
from node.backend.protocol.wire import decode, encode
from node.backend.rpc.client import ClientConnection, Handshake
from node.backend.rpc.connection import FrameConnection
from node.backend.rpc.listener import LinkEndpoint
from node.backend.rpc.methods import Call, Methods
from node.config.settings import SERVER
from node.errors import NodeError, NoLeader, PkiError, Unreachable
from node.jobs import ServerJob
from node.multicluster.links.heartbeat import Heartbeats
from node.multicluster.peering.connections import DIAL_TIMEOUT_S, ExportConnection, ImportConnection, dial_peer
from node.multicluster.peering.exporting import Exports
from node.multicluster.peering.incarnations import FORGET_AFTER_S, Sightings, follows
from node.multicluster.peering.messages import (
    HEARTBEAT,
    QUERY,
    WATCH,
    Heartbeat,
    HeartbeatReply,
    LinkReport,
    fingerprint,
    printable,
)
from node.multicluster.peering.own_cluster import OwnCluster
from node.security.tls.contexts import ALPN_LINK, PEERING_ORIGIN, REVERSE_SUFFIX, Peer, peer_of
from node.tasks import Tasks
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.model.rows.link import SERVERS_MAX
from raftstate.model.rows.peering import OLDER_RELEASE, PeerDescription, Peering

log = logging.getLogger("lictor.peering")

BACKOFF = Backoff(0.05, 2.0)
TOMBSTONE_BACKOFF = Backoff(0.05, 10.0)
CONNECTIONS_MAX = 4 * SERVERS_MAX
"""Accepted connections of one peer. A new one beyond this closes the oldest."""


class PeerLink:
    """The connections of a peering that is established, or deleted without the peer knowing."""

    def __init__(self, own: OwnCluster, row: Peering, tasks: Tasks, on_change: Callable[[], None]) -> None:
        """``on_change`` is called when a connection comes up or ends, or the peer has news."""
        self.row = row
        self._own = own
        self._tasks = tasks
        self._on_change = on_change
        self.error = ""
        """Why the last connection failed."""
        self.was_acknowledged = False
        """Whether the peer knows that this side has deleted the peering."""
        self.sightings = Sightings()
        self._called_copy_at = -math.inf
        self._replies: dict[ClientConnection, HeartbeatReply] = {}
        """The connections on which this server sends requests, each with its last heartbeat."""
        self._connections: dict[FrameConnection, None] = {}
        self._dialers: dict[str, asyncio.Task[None]] = {}
        self._contexts: dict[str, ssl.SSLContext] = {}
        self._rtt_s = 0.0
        self._heartbeat_at = 0.0
        self._sent_at = 0.0
        self._acknowledged = ""
        self._is_closed = False
        self.update(row)

    @property
    def _remote(self) -> PeerDescription:
        assert self.row.remote is not None
        return self.row.remote

    def update(self, row: Peering) -> None:
        """Follow a change of the peer's addresses, CAs or incarnation, or of this server's certificate."""
        before = self.row
        self.row = row
        self._contexts = {}
        for connection, reply in tuple(self._replies.items()):
            if follows(before, reply.incarnation) and not follows(row, reply.incarnation):
                connection.abort()  # moves its watches
        addresses = set(self._remote.addresses if row.dials else ())
        for address in addresses - self._dialers.keys():
            self._dialers[address] = self._tasks.start_job(
                ServerJob.PEERING_LINK, partial(self._keep_dialing, address)
            )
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
        usable = (item for item in self._replies.items() if not item[0].closed and self._is_usable(item[1]))
        return max(usable, key=lambda item: (item[1].is_leader, item[1].known_leader), default=None)

    def _is_usable(self, reply: HeartbeatReply) -> bool:
        return follows(self.row, reply.incarnation) and not reply.is_copy

    @property
    def is_copy(self) -> bool:
        """Whether the peer regards this cluster as a copy of the one that it follows."""
        return asyncio.get_running_loop().time() < self._called_copy_at + FORGET_AFTER_S and self.best() is None

    def report(self) -> LinkReport:
        """Return the link's state."""
        read_at = max((connection.last_read_at for connection in self._connections), default=0.0)
        now = asyncio.get_running_loop().time()
        received_at = time.time() - (now - read_at) if read_at else self._heartbeat_at
        seen = self.sightings.recent(now)
        sightings = {id: (item.server, now - item.until) for id, item in seen.items()}
        ancestors = {id: item.ancestors for id, item in seen.items()}
        is_up = self.best() is not None
        return LinkReport(
            self._rtt_s,
            self._heartbeat_at,
            received_at,
            self._sent_at,
            self._acknowledged,
            is_up,
            sightings,
            ancestors,
        )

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
        methods = Methods()
        on_end = partial(self._on_end, ended)
        methods.add_immediate(HEARTBEAT, partial(self._answer_heartbeat, ended))
        if self.row.is_established:
            exports = Exports(self._own.local.backend, self.row)
            methods.add(QUERY, exports.query)
            methods.add_stream(WATCH, exports.watch)
        connection = ExportConnection(self._name(peer), methods, self._tasks, blocked=self._blocked, on_end=on_end)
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
        peer = peer_of(ssl_object, self._remote.datacenter)
        ended = asyncio.Event()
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
        failures = 0
        loop = asyncio.get_running_loop()
        while True:
            serving = None
            ended = asyncio.Event()
            started_at = loop.time()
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
            await asyncio.sleep((TOMBSTONE_BACKOFF if self.row.deleted_at else BACKOFF).delay_s(failures))

    # -- heartbeats ------------------------------------------------------------------------------------------------

    async def _send_heartbeats(self, connection: ClientConnection, ended: asyncio.Event, address: str = "") -> None:
        """Offer a connection for requests for as long as it responds to heartbeats, then close it."""
        heartbeats = Heartbeats(connection, HEARTBEAT, HeartbeatReply)
        try:
            for _ in rounds():
                await self._send_heartbeat(heartbeats)
                if address in self._remote.addresses:
                    self._drop_old_addresses(keep=0)
                if await heartbeats.pause(ended):
                    break
            self.error = f"the connection to {connection.peer.node} was closed"
        except NodeError as error:
            self.error = printable(error)
        finally:
            connection.abort()
            if self._replies.pop(connection, None) is not None:
                self._on_change()

    async def _send_heartbeat(self, heartbeats: Heartbeats[HeartbeatReply]) -> None:
        connection = heartbeats.connection
        loop = asyncio.get_running_loop()
        heartbeat = Heartbeat(fingerprint(self._remote), incarnation=self._own.local.replica.cluster_id)
        asked_at = loop.time()
        self._sent_at = time.time()
        if (reply := await heartbeats.send(encode(heartbeat))) is None:
            return
        previous = self._replies.get(connection)
        self._replies[connection] = reply
        is_being_upgraded = reply.incarnation and not reply.is_upgraded  # it must not pass for two clusters
        if reply.known_leader and not (reply.deleted or is_being_upgraded):
            self.sightings.record(
                reply.incarnation or OLDER_RELEASE, connection.peer.node, asked_at, loop.time(), reply.ancestors
            )
        if reply.is_copy:
            self._called_copy_at = loop.time()
        if reply != previous:
            self._on_change()
        if not self._is_usable(reply):
            if self.row.dials and not reply.is_copy:  # behind a load balancer, the next attempt may reach another
                raise Unreachable(
                    f"{connection.peer.node} belongs to a copy of the peer, or to a cluster that it has replaced"
                )
            return
        self._rtt_s = heartbeats.average(self._rtt_s)
        self._heartbeat_at = time.time()
        heartbeats.require_leader(any(item.known_leader and self._is_usable(item) for item in self._replies.values()))

    def _answer_heartbeat(self, ended: asyncio.Event, call: Call) -> bytes:
        heartbeat = decode(call.body, Heartbeat)
        replica = self._own.local.replica
        reply = HeartbeatReply(
            replica.is_leader,
            replica.leader is not None,
            incarnation=replica.cluster_id,
            is_upgraded=bool(self._own.incarnation),
            ancestors=ancestor_ids(self._own.local.lineage()),
        )
        is_followed = follows(self.row, heartbeat.incarnation)
        if is_followed:
            self._acknowledged = heartbeat.stored
        elif heartbeat.incarnation in self.row.copies:
            ended.set()  # the two connections of a pair may have reached different incarnations
        if self.row.deleted_at:
            if heartbeat.terminated and is_followed and not self.was_acknowledged:
                self.was_acknowledged = True
                self._on_change()
            return encode(replace(reply, deleted=True))
        try:
            own = self._own.describe(self.row)
        except NoLeader:
            return encode(replace(reply, is_leader=False, known_leader=False))
        news = None if fingerprint(own) == heartbeat.stored else own
        return encode(replace(reply, description=news, is_copy=heartbeat.incarnation in self.row.copies))
