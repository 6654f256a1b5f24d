"""All links of one server: keeps them in sync with the links table, and accepts the other datacenters' connections.

The leader also sends its view of the federation over each link. That spreads new and removed datacenters, server
addresses and node CAs.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from node.backend.protocol import wire
from node.backend.protocol.operator_rpcs import LinkStatus, Removal
from node.backend.protocol.wire import decode, encode
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.connection import FrameConnection
from node.backend.rpc.listener import LinkEndpoint
from node.backend.rpc.methods import Call, Methods
from node.backend.rpc.server import ServerConnection
from node.config.settings import SERVER
from node.errors import BadRequest, NodeError, NoPath, PkiError, Refused
from node.jobs import ServerJob
from node.multicluster.federation.api import UP
from node.multicluster.federation.link import OutgoingLink
from node.multicluster.federation.membership import (
    after_removal,
    after_update,
    is_behind,
    removed_error,
    without_indexes,
)
from node.multicluster.federation.messages import PING, UPDATE, Membership, Pong, peer_name
from node.multicluster.federation.reverse import ReverseConnections
from node.multicluster.federation.serving import RemoteCalls
from node.multicluster.links.local_cluster import LocalCluster
from node.security.tls.contexts import (
    ALPN_LINK,
    ALPN_LINK_FROM,
    ALPN_PEER,
    REVERSE_SUFFIX,
    Peer,
    TlsFiles,
    link_context,
    peer_of,
)
from node.tasks import Tasks, wait_for_event
from node.version import LICTOR_VERSION
from proxy.net.jobs import rounds
from raftstate.errors import RaftError
from raftstate.model.rows.link import Link
from raftstate.state.commands import DeleteLink

log = logging.getLogger("lictor.federation")

UPDATE_CHECK_S = 0.5
UPDATE_REPEAT_S = 30.0
"""An unchanged view is sent again after this long, in case the other datacenter has not stored it."""
UPDATE_RESEND_S = 1.0
"""It is sent again this soon if the other datacenter's own view is behind it."""
UPDATE_TIMEOUT_S = 10.0
CALLS_MAX = 32768
"""Calls and watches in progress on one incoming connection."""


class Links:
    """One server's links. It is the `Route` of that server's remote calls."""

    def __init__(self, local: LocalCluster, methods: Methods) -> None:
        """``methods``: the RPC table for federated datacenters; the link methods are added to it."""
        self._local = local
        self._tasks = Tasks("links")
        self._outgoing: dict[str, OutgoingLink] = {}
        self._incoming: dict[ServerConnection, Link] = {}
        self._contexts: dict[tuple[str, bool, bool], tuple[tuple[str, str], ssl.SSLContext]] = {}
        """By link and direction: the TLS context, with the CAs and the cluster ID that it was built from."""
        self._sent: dict[str, tuple[Membership, float]] = {}
        """By link: the last view that the datacenter acknowledged, and when to repeat it (event loop time)."""
        self._sending: set[str] = set()
        self._updating = asyncio.Lock()
        """Held while an update is stored. Half of one must not be passed on: it might remove a datacenter from a
        side that the other half removes too."""
        self._wake = asyncio.Event()
        self._is_closed = False
        self._reverse = ReverseConnections(
            partial(self._context, incoming=False, reverse=True), self._serve, self._tasks
        )
        calls = RemoteCalls(local)
        methods.add(wire.REMOTE, calls.call)
        methods.add_stream(wire.REMOTE_STREAM, calls.stream)
        methods.add_immediate(PING, self._ping)
        methods.add(UPDATE, self._update)
        self._methods = methods
        self._removed_methods = Methods()
        self._removed_methods.add_immediate(PING, _reject_removed)
        self._tasks.start_job(ServerJob.FEDERATION_UPDATES, self._send_updates)

    async def close(self) -> None:
        """Close all connections, and accept no more."""
        self._is_closed = True
        for connection in tuple(self._incoming):
            connection.close()
        await self._tasks.close()

    def sync(self) -> None:
        """Follow a change of the links table."""
        rows = self._local.rows()
        own = self._local.config.datacenter.lower()
        live = {key: row for key, row in rows.items() if not row.removed and key != own}
        for key, link in tuple(self._outgoing.items()):
            if key not in live or live[key].cluster_id != link.row.cluster_id:
                self._outgoing.pop(key).close()
                self._sent.pop(key, None)
        for connection, accepted in tuple(self._incoming.items()):
            row = rows.get(accepted.key)
            if row is None or (row.cluster_id, row.removed) != (accepted.cluster_id, accepted.removed):
                connection.abort()
        for key, row in live.items():
            try:
                context = self._context(row, incoming=False)
            except PkiError as error:
                log.warning("federation: cannot connect to datacenter %s: %s", row.name, error)
                continue
            if key in self._outgoing:
                self._outgoing[key].update(row, context)
            else:
                self._outgoing[key] = OutgoingLink(
                    row, context, partial(self._blocked, row.name), self._local.wrong_datacenter, self._tasks
                )
        if not self._local.config.federation.dialable:
            usable = (row for key, row in rows.items() if key in self._outgoing or row.removed)
            self._reverse.update(row for row in usable if row.dialable)
        self._wake.set()

    def use_renewed_certificate(self) -> None:
        """Present this server's new certificate on new connections."""
        self._contexts.clear()
        self.sync()

    def _context(self, row: Link, *, incoming: bool, reverse: bool = False) -> ssl.SSLContext:
        """Return a context that trusts only this datacenter's node CAs, so that datacenters cannot impersonate each
        other."""
        local = self._local
        source = (row.node_ca, local.replica.cluster_id)
        cached = self._contexts.get((row.key, incoming, reverse))
        if cached is None or cached[0] != source:
            origin = f"{ALPN_LINK_FROM}{local.config.datacenter.lower()}/{local.replica.cluster_id}"
            origin += REVERSE_SUFFIX if reverse else ""
            protocols = [ALPN_LINK] if incoming else [ALPN_LINK, origin, ALPN_PEER]
            files = TlsFiles(local.config.tls_dir)
            context = link_context(files, local.replica.id, row.node_ca, protocols, incoming=incoming)
            cached = (source, context)
            self._contexts[row.key, incoming, reverse] = cached
        return cached[1]

    def _blocked(self, datacenter: str, server: str) -> bool:
        local = self._local
        return local.config.fault_injection and (local.blocked(server) or local.blocked(peer_name("*", datacenter)))

    # -- outgoing --------------------------------------------------------------------------------------------------

    def _link(self, datacenter: str) -> OutgoingLink:
        if (link := self._outgoing.get(datacenter.lower())) is None:
            raise NoPath.unknown(datacenter)
        return link

    async def connection(self, datacenter: str, timeout_s: float = 0.0) -> ClientConnection:
        """See Route.connection. ``timeout_s`` is ignored, because a link has its own timeouts."""
        return await self._link(datacenter).connection()

    @asynccontextmanager
    async def bulk_connection(self, datacenter: str) -> AsyncIterator[ClientConnection]:
        """See Route.bulk_connection."""
        link = self._link(datacenter)
        if not link.row.dialable:  # only the other side can open connections
            yield await link.connection()
            return
        connection = await link.extra_connection()
        try:
            yield connection
        finally:
            connection.close()

    def statuses(self) -> list[LinkStatus]:
        """Return the state of each link: the nearest first, those that are down last."""
        statuses = (link.status() for link in self._outgoing.values())
        return sorted(statuses, key=lambda status: (status["State"] != UP, status["RTTMs"], status["Datacenter"]))

    @property
    def all_up(self) -> bool:
        """Whether there are links, and all are up."""
        return bool(self._outgoing) and all(link.is_up for link in self._outgoing.values())

    # -- incoming --------------------------------------------------------------------------------------------------

    def endpoint(self, origin: str) -> LinkEndpoint:
        """Return how to accept a connection that claims to come from ``DATACENTER/CLUSTER_ID``. Raises PkiError."""
        name, _, cluster_id = origin.removesuffix(REVERSE_SUFFIX).partition("/")
        row = self._local.rows().get(name)
        if row is None or row.cluster_id != cluster_id:
            raise PkiError(f"datacenter {name[:64]!r} is not federated with this one, or is a different cluster now")
        accept = partial(self._accept, row, origin.endswith(REVERSE_SUFFIX))
        return LinkEndpoint(self._context(row, incoming=True), accept)

    def _accept(self, claimed: Link, reverse: bool, ssl_object: Any) -> FrameConnection:
        peer = peer_of(ssl_object, claimed.name)
        row = self._local.rows().get(claimed.key)
        if self._is_closed:
            raise PkiError("this server is stopping")
        if peer.role != SERVER:
            raise PkiError(f"{peer.node} is a {peer.role} in datacenter {claimed.name}: only servers may use a link")
        if row is None or row.cluster_id != claimed.cluster_id:
            raise PkiError(f"datacenter {claimed.name} was removed during the handshake")
        if not reverse:
            return self._serve(row, peer.node)
        if row.key not in self._outgoing:
            raise PkiError(f"datacenter {row.name} was removed from the federation")
        return self._outgoing[row.key].accept_reverse(peer.node)

    def _serve(self, row: Link, server: str, on_end: Callable[[], None] = lambda: None) -> ServerConnection:
        """Return the protocol that serves the calls of another datacenter's server."""

        def forget(connection: ServerConnection) -> None:
            self._incoming.pop(connection, None)
            on_end()

        connection = ServerConnection(
            Peer(peer_name(server, row.name), SERVER, row.name),
            self._removed_methods if row.removed else self._methods,
            self._tasks,
            inflight_max=CALLS_MAX,
            blocked=partial(self._blocked, row.name),
            on_end=forget,
            paced=True,
        )
        self._incoming[connection] = row
        if (link := self._outgoing.get(row.key)) is not None:
            link.retry_now()
        return connection

    def _ping(self, call: Call) -> bytes:
        replica = self._local.replica
        link = self._outgoing.get(call.peer.datacenter.lower())
        known_leader = replica.leader is not None
        return_error = "" if link is None else link.on_ping()
        return encode(Pong(replica.cluster_id, replica.is_leader, known_leader, LICTOR_VERSION, return_error))

    # -- membership ------------------------------------------------------------------------------------------------

    def membership(self) -> Membership:
        """Return this datacenter's view of the federation. Raises NoLeader."""
        rows = self._local.rows()
        links = tuple(without_indexes(rows[key]) for key in sorted(rows))
        return Membership(self._local.describe(), links, tuple(sorted(self._reachable())))

    def _reachable(self) -> set[str]:
        return {key for key, link in self._outgoing.items() if link.is_up}

    async def _update(self, call: Call) -> bytes:
        update = decode(call.body, Membership)
        if update.own.name != call.peer.datacenter:
            raise BadRequest(f"{call.peer.node} may only describe its own datacenter")
        async with self._updating:
            await self._store_update(update)
        if (sent := self._sent.get(update.own.key)) is not None and is_behind(update, sent[0]):
            self._sent[update.own.key] = sent[0], asyncio.get_running_loop().time() + UPDATE_RESEND_S
        return b""

    async def _store_update(self, update: Membership) -> None:
        rows = dict(await self._local.current_rows())
        for link in after_update(self._local.describe(), rows, update, self._outgoing.keys() - self._reachable()):
            old = rows.get(link.key)
            if not await self._local.write(link, old):
                raise Refused(f"the link to {link.name} was changed concurrently: try again", http_status=409)
            if link.removed and old is not None and not old.removed:
                log.warning("federation: %s reports that datacenter %s was removed", update.own.name, link.name)

    async def remove(self, name: str) -> Removal:
        """Remove a datacenter, or ``SERVER.DATACENTER`` of one that is down. Raises Refused."""
        rows = await self._local.current_rows()
        link = after_removal(self._local.config.datacenter, rows, name, self._reachable())
        if not await self._local.write(link, rows.get(link.key)):
            raise Refused(f"the link to {link.name} was changed concurrently: try again", http_status=409)
        if link.removed:
            log.warning("federation: datacenter %s was removed from the federation", link.name)
        return {"Datacenter": link.name, "Removed": link.removed}

    def forget_removal(self, key: str) -> None:
        """Ignore what a datacenter has reported before a join, which would delete the link again."""
        if (link := self._outgoing.get(key)) is not None:
            link.was_removed = False

    def without_node_ca(self) -> list[str]:
        """On the leader: return the datacenters that have not acknowledged the current node CAs, but could."""
        current = self._local.node_ca()
        is_dialable = self._local.config.federation.dialable
        names = []
        for key, link in self._outgoing.items():
            can_connect = is_dialable or link.row.dialable
            has_current_ca = key in self._sent and self._sent[key][0].own.node_ca == current
            if can_connect and not has_current_ca:
                names.append(link.row.name)
        return names

    async def _send_updates(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in rounds():
            await wait_for_event(self._wake, UPDATE_CHECK_S if self._outgoing else None)
            self._wake.clear()
            if not self._local.replica.is_leader:
                self._sent.clear()
                continue
            try:
                async with self._updating:
                    view = self.membership()
            except NodeError, RaftError:
                continue
            rows = self._local.rows()
            for key, link in self._outgoing.items():
                if key not in rows or rows[key].removed:
                    continue  # `sync` is about to close it
                sent, repeat_at = self._sent.get(key, (None, 0.0))
                is_due = link.is_up and (sent != view or loop.time() > repeat_at)
                if (is_due or link.was_removed) and key not in self._sending:
                    self._sending.add(key)
                    self._tasks.spawn(self._send_update(link, view))

    async def _send_update(self, link: OutgoingLink, view: Membership) -> None:
        try:
            if link.was_removed:
                link.was_removed = False
                await self._local.backend.apply(DeleteLink(link.row.name))
                log.warning("federation: %s reports that this datacenter was removed", link.row.name)
                return
            await (await link.connection()).call(UPDATE, encode(view), UPDATE_TIMEOUT_S)
            self._sent[link.row.key] = view, asyncio.get_running_loop().time() + UPDATE_REPEAT_S
        except NodeError as error:
            log.debug("federation: cannot update datacenter %s yet: %s", link.row.name, error)
        finally:
            self._sending.discard(link.row.key)


def _reject_removed(call: Call) -> bytes:
    raise removed_error(call.peer.datacenter)
