"""A server's port for RPC and Raft. It uses mTLS, and ALPN selects the protocol. Each rejected connection is logged
with its address and the reason."""

import asyncio
import contextlib
import logging
import select
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any

import msgspec

from node.backend.protocol.consensus_rpcs import BANNED, ServerState
from node.backend.rpc.admission import HandshakeQueue, Lane, Ticket
from node.backend.rpc.client import EarlyData
from node.backend.rpc.mass_disconnects import ConnectionLosses
from node.backend.rpc.methods import Methods
from node.backend.rpc.server import ServerConnection
from node.config.settings import SERVER, Limits
from node.errors import OlderRelease, PkiError
from node.host.accepting import UNRATIONED, Acceptor
from node.security.tls.contexts import (
    ALPN_JOIN,
    ALPN_PEER,
    ALPN_PROBE,
    ALPN_RAFT,
    ALPN_RENEWAL,
    ALPN_RPC,
    ALPN_RPC_PACED,
    Peer,
    cluster_offered,
    link_origin,
    named_peer,
    peer_of,
)
from node.security.tls.validity import EXPIRED, trust_anchor
from node.tasks import Tasks
from proxy.logs.limited_log import BurstLog, LimitedLog
from proxy.net.hello import ALERT_BUSY, ALERT_OTHER_CLUSTER, HELLO_BYTES_MAX, alpn_offered, bytes_needed
from raftstate.lookups import resolve
from raftstate.model.levels import RAFT_PROTOCOLS
from raftstate.model.values.address import partition_address
from raftstate.transport.notice_link import ALPN_NOTICES

log = logging.getLogger("lictor.rpc")

BACKLOG = 1024
IDLE_MAX = 256
"""Maximum connections that have sent nothing yet; beyond it, the oldest is closed."""
WAITING_MAX = 1024
"""Maximum connections waiting for their handshake; fewer if they would wait too long."""
HANDSHAKES_PER_ITERATION = 4
OVERLOAD_WAIT_S = 0.1
OVERLOAD_HOLD_S = 1.0
QUEUE_RETRY_S = 0.05
HANDSHAKE_S_MIN = 0.5
"""The minimum handshake timeout, however long the connection was queued."""

JOINING_MAX = 32
JOINING_BYTES_MAX = 64 * 1024
JOINING_TIMEOUT_S = 20.0
"""Limits for joining hosts: the number of connections, the frame size, and the connection's lifetime."""


class JoinEndpoint(msgspec.Struct):
    """The RPC methods and the TLS context for hosts that have no certificate yet."""

    context: ssl.SSLContext
    methods: Methods


class LinkEndpoint(msgspec.Struct):
    """How to accept a server of another cluster. ``accept`` gets the TLS connection, and may raise PkiError."""

    context: ssl.SSLContext
    accept: Callable[[Any], asyncio.Protocol]


RaftAccept = Callable[[Peer, str], asyncio.Protocol]
"""Returns the asyncio protocol for a Raft connection, given the peer and its ALPN. Raises PkiError to reject it."""


def _cause(error: BaseException) -> str:
    """Return why a handshake failed, in words that an operator can act on."""
    text = str(error)
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or text).lower().replace("_", " ")
        if "http request" in reason or "wrong version number" in reason or "unknown protocol" in reason:
            return "it does not speak TLS"
        if "did not return a certificate" in reason or "certificate required" in reason:
            return "it sent no certificate"
        if "certificate verify failed" in reason:
            return (
                f"its certificate was not issued by this cluster's CA ({error.verify_message})"
                if hasattr(error, "verify_message")
                else "its certificate was not issued by this cluster's CA"
            )
        if "alert" in reason:
            return f"it rejected our certificate or protocol ({reason})"
        return f"TLS handshake failed ({reason})"
    if isinstance(error, ConnectionAbortedError | TimeoutError):
        return "TLS handshake timed out"
    return f"it disconnected during the TLS handshake ({text or type(error).__name__})"


class _PendingConnection(msgspec.Struct, eq=False):
    """A connection before its TLS handshake."""

    sock: socket.socket
    address: str
    deadline: float
    """Loop time at which the handshake must be complete."""
    joins: bool = False
    """Whether this is a join request, which has no certificate."""
    is_probe: bool = False
    cluster_id: str = ""
    """The cluster that the peer has named, if any."""
    link: LinkEndpoint | None = None
    """Set if it claims to come from another cluster's server."""

    def hung_up(self) -> bool:
        """Whether the client has closed the connection."""
        poll = select.poll()
        poll.register(self.sock, select.POLLRDHUP)
        return bool(poll.poll(0))


class Listener:
    """Accepts connections on one address. `accept_raft` returns the protocol for a server's Raft connection.

    Connections without a verified certificate have their own count and time limits, so that they cannot crowd out
    agents. These are idle connections, those queued for a handshake (`admission`), and those in a handshake.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        datacenter: str,
        methods: Methods,
        *,
        limits: Limits,
        accept_raft: RaftAccept | None = None,
        blocked: Callable[[str], bool] = lambda node: False,
        is_banned: Callable[[Peer], bool] = lambda peer: False,
        raft_state: Callable[[], ServerState] = lambda: ServerState.UP,
        is_restore_pending: Callable[[], bool] = lambda: False,
        cluster_id: Callable[[], str] = lambda: "",
        joining: JoinEndpoint | None = None,
        renewal_methods: Callable[[str], Methods] = lambda ca: Methods(),
        on_connected: Callable[[Peer], None] = lambda peer: None,
        link_endpoint: Callable[[str], LinkEndpoint] | None = None,
        divert: Callable[[socket.socket, str, tuple[str, ...]], bool] | None = None,
    ) -> None:
        """``link_endpoint`` gets the origin that a link claims, and raises PkiError to reject it.

        ``renewal_methods`` gets the CA of a certificate that may have expired, and returns what its node may call.

        ``divert`` gets a client's socket, address and ALPN values before the handshake. If it returns True, it has
        taken over the socket.
        """
        self._link_endpoint = link_endpoint
        self._divert = divert
        self._renewal_methods = renewal_methods
        self._on_connected = on_connected
        self._cluster_id = cluster_id
        self._is_banned = is_banned
        self._raft_state = raft_state
        self._is_restore_pending = is_restore_pending
        self.context = context
        """Replaced when the certificate is renewed; applies to new handshakes."""
        self.joining = joining
        self._datacenter = datacenter
        self._methods = methods
        self._limits = limits
        self._accept_raft = accept_raft
        self._blocked = blocked
        self._joins: set[ServerConnection] = set()
        self._tasks = Tasks("rpc listener")
        self._calls = Tasks("rpc calls")
        self._acceptor = Acceptor("rpc", self._on_accept, UNRATIONED)
        self._idle: dict[_PendingConnection, asyncio.TimerHandle] = {}
        """Connections that have sent nothing yet, the oldest first."""
        self._queue = HandshakeQueue[_PendingConnection](waiting_max=WAITING_MAX)
        self._handshakes = 0
        self._not_started: set[_PendingConnection] = set()
        """Connections whose handshake task has not run yet: if it never does, `close` must close their sockets."""
        self._rejected_at = float("-inf")
        self._scheduled: asyncio.Handle | None = None
        self._connections: set[ServerConnection] = set()
        self._unchecked: list[tuple[_PendingConnection, asyncio.Transport]] = []
        """Connections that named a cluster before this server knew its own."""
        self._losses = ConnectionLosses()
        self._rejection_log = BurstLog(log)
        self._recurring_log = LimitedLog(log, interval_s=24 * 3600.0)

    def __len__(self) -> int:
        """The number of connections, including those without a handshake."""
        return len(self._idle) + len(self._queue) + self._handshakes + len(self._connections)

    @property
    def connections(self) -> frozenset[ServerConnection]:
        """The RPC connections open now."""
        return frozenset(self._connections)

    @property
    def is_overloaded(self) -> bool:
        """Whether the port is overloaded: handshakes are slow, agents were just rejected, or many are about to
        reconnect."""
        now = asyncio.get_running_loop().time()
        if self._queue.waited_s(now) > OVERLOAD_WAIT_S or now - self._rejected_at < OVERLOAD_HOLD_S:
            return True
        return self._losses.is_mass_disconnect(now, len(self._connections))

    def _on_connection_end(self, connection: ServerConnection) -> None:
        self._connections.discard(connection)
        if connection.peer.role != SERVER:
            self._losses.record(asyncio.get_running_loop().time())

    async def start(self, host: str, port: int, second_host: str = "") -> int:
        """Start listening; return the port, which the system chooses for 0. Raises OSError only for ``host``."""
        port = await self._listen(host, port)
        if second_host:
            try:
                await self._listen(second_host, port)
            except OSError as error:
                log.warning("rpc: cannot also listen on port %d of %s: %s", port, second_host, error)
        return port

    async def _listen(self, host: str, port: int) -> int:
        family, address = (await resolve(host, port, is_server=True))[0]
        listening = socket.create_server(address[:2], family=family, backlog=BACKLOG)
        self._acceptor.add(listening)
        return int(listening.getsockname()[1])

    async def close(self) -> None:
        """Stop accepting and close every connection."""
        self._acceptor.close()
        await self._tasks.close()
        for pending in self._not_started:
            pending.sock.close()
        if self._scheduled is not None:
            self._scheduled.cancel()
        for pending in tuple(self._idle):
            self._untrack_idle(pending)
            pending.sock.close()
        for pending in self._queue.clear():
            pending.sock.close()
        for connection in (*self._connections, *self._joins):
            connection.close()
        await self._calls.close()

    # -- before the handshake --------------------------------------------------------------------------------

    def _on_accept(self, sock: socket.socket, where: Any) -> None:
        loop = asyncio.get_running_loop()
        sock.setblocking(False)
        timeout_s = self._limits.rpc_handshake_timeout_s
        pending = _PendingConnection(sock, f"{where[0]}:{where[1]}", loop.time() + timeout_s)
        if (data := self._first_data(pending)) is not None:
            self._enqueue(pending, data)
            return
        if len(self._idle) >= IDLE_MAX:
            oldest = next(iter(self._idle))
            self._untrack_idle(oldest)
            self._reject(oldest, f"it has sent nothing, and the limit of {IDLE_MAX} idle connections is reached")
        self._idle[pending] = loop.call_later(timeout_s, self._timed_out, pending)
        loop.add_reader(sock, self._readable, pending)

    def _timed_out(self, pending: _PendingConnection) -> None:
        self._untrack_idle(pending)
        self._reject(pending, _cause(TimeoutError()))

    def _readable(self, pending: _PendingConnection) -> None:
        if (data := self._first_data(pending)) is not None:
            self._untrack_idle(pending)
            self._enqueue(pending, data)

    def _untrack_idle(self, pending: _PendingConnection) -> None:
        self._idle.pop(pending).cancel()
        asyncio.get_running_loop().remove_reader(pending.sock)

    @staticmethod
    def _first_data(pending: _PendingConnection) -> bytes | None:
        """Return a connection's complete ClientHello, or whatever else it sent first.

        Returns empty bytes if it is closed, and None if more data is needed.
        """
        try:
            data = pending.sock.recv(HELLO_BYTES_MAX, socket.MSG_PEEK)
            if len(data) < (needed := bytes_needed(data)) and data and not pending.hung_up():
                pending.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, needed)  # wait for the rest
                return None
            pending.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        except BlockingIOError:
            return None
        except OSError:
            return b""
        return data

    def _enqueue(self, pending: _PendingConnection, data: bytes) -> None:
        """Queue a connection by the ALPN of its ClientHello."""
        if not data:
            self._reject(pending, _cause(ConnectionResetError("closed")))
            return
        protocols = alpn_offered(data)
        if self._divert is not None and self._divert(pending.sock, pending.address, protocols):
            return
        pending.cluster_id = cluster_offered(protocols)
        if cause := self._other_cluster(pending):
            self._send_alert(pending, ALERT_OTHER_CLUSTER)
            pending.sock.close()
            self._log_rejection(pending.address, cause, recurring=True)
            return
        if self._link_endpoint is not None and (origin := link_origin(protocols)):
            try:
                pending.link = self._link_endpoint(origin)
            except PkiError as error:
                self._send_alert(pending, ALERT_OTHER_CLUSTER)
                pending.sock.close()
                self._log_rejection(pending.address, str(error), recurring=True)
                return
        pending.joins = self.joining is not None and ALPN_JOIN in protocols
        pending.is_probe = ALPN_PROBE in protocols
        lane = Lane.AGENT if {ALPN_RAFT, ALPN_PEER}.isdisjoint(protocols) else Lane.PEER
        reason = self._limit_reached() if lane is Lane.AGENT else ""
        if reason := reason or self._queue.offer(pending, lane, asyncio.get_running_loop().time()):
            self._rejected_at = asyncio.get_running_loop().time()
            self._send_alert(pending, ALERT_BUSY)
            self._reject(pending, reason)
        else:
            self._schedule()

    def _other_cluster(self, pending: _PendingConnection) -> str:
        """Return why a peer's cluster is rejected; empty if it is this server's, or if either is unknown."""
        own = self._cluster_id()
        if own and pending.cluster_id not in ("", own):
            return f"it belongs to cluster {pending.cluster_id}, but this server belongs to {own}"
        return ""

    def _check_cluster(self, pending: _PendingConnection, transport: asyncio.Transport) -> None:
        """Check again after the handshake, or leave that to `drop_other_clusters`. Raises PkiError."""
        if cause := self._other_cluster(pending):
            raise PkiError(cause)
        if pending.cluster_id and not self._cluster_id():
            self._unchecked = [(other, link) for other, link in self._unchecked if not link.is_closing()]
            self._unchecked.append((pending, transport))

    def drop_other_clusters(self) -> None:
        """Close the connections that were accepted only because this server did not know its cluster yet."""
        if not self._cluster_id():
            return
        for pending, transport in self._unchecked:
            if (cause := self._other_cluster(pending)) and not transport.is_closing():
                self._log_rejection(pending.address, cause)
                transport.abort()
        self._unchecked.clear()

    @staticmethod
    def _send_alert(pending: _PendingConnection, alert: bytes) -> None:
        with contextlib.suppress(OSError):  # the client may have closed it
            pending.sock.send(alert)
            pending.sock.shutdown(socket.SHUT_WR)
            pending.sock.recv(HELLO_BYTES_MAX)  # unread data would make the kernel send a reset and lose the alert

    def _limit_reached(self) -> str:
        limit = self._limits.rpc_connections_max
        return f"{limit} connections are open" if len(self._connections) >= limit else ""

    def _reject(self, pending: _PendingConnection, cause: str) -> None:
        pending.sock.close()
        self._log_rejection(pending.address, cause)

    def _log_rejection(self, address: str, cause: str, *, recurring: bool = False) -> None:
        text = f"rpc: rejected a connection from {address}: {cause}"
        if recurring or cause.endswith((EXPIRED, BANNED)):  # its node will keep retrying
            self._recurring_log.warning(f"{partition_address(address, has_port=True)[0]} {cause}", text)
        else:
            self._rejection_log.warning(text)

    # -- handshakes ------------------------------------------------------------------------------------------------

    def _schedule(self, after_s: float = 0.0) -> None:
        if self._scheduled is None and len(self._queue):
            loop = asyncio.get_running_loop()
            start = self._start_handshakes
            self._scheduled = loop.call_later(after_s, start) if after_s else loop.call_soon(start)

    def _start_handshakes(self) -> None:
        """Start a few handshakes, so that the loop's other work is delayed by a few milliseconds at most."""
        self._scheduled = None
        now = asyncio.get_running_loop().time()
        for _ in range(HANDSHAKES_PER_ITERATION):
            if (admission := self._queue.next(now)) is None:
                self._schedule(QUEUE_RETRY_S)
                return
            pending, ticket = admission
            self._handshakes += 1
            self._not_started.add(pending)
            self._tasks.spawn(self._handshake(pending, ticket))
        self._schedule()

    async def _handshake(self, pending: _PendingConnection, ticket: Ticket) -> None:
        self._not_started.discard(pending)
        early = EarlyData()
        loop = asyncio.get_running_loop()
        sock = pending.sock
        try:
            if pending.hung_up():
                raise ConnectionResetError("it disconnected while waiting for its handshake")
            transport, _ = await loop.connect_accepted_socket(
                lambda: early,
                sock,
                ssl=self._context_for(pending),
                ssl_handshake_timeout=max(HANDSHAKE_S_MIN, pending.deadline - loop.time()),
                ssl_shutdown_timeout=1.0,
            )
        except (OSError, TimeoutError) as error:
            self._reject(pending, _cause(error))
            return
        except asyncio.CancelledError:
            # The transport may still be reading the socket, so it must be the one that frees the descriptor.
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            raise
        finally:
            self._handshakes -= 1
            self._queue.ended(ticket)
            self._schedule()
        try:
            ssl_object = transport.get_extra_info("ssl_object")
            if pending.joins and self.joining is not None:
                peer = Peer(pending.address, "joining", self._datacenter)
                self._serve_joining(peer, self.joining.methods, transport, early)
            elif pending.link is not None:
                early.hand_over(transport, pending.link.accept(ssl_object))
            elif pending.is_probe:
                self._answer_probe(named_peer(ssl_object, self._datacenter), transport)
            elif ssl_object.selected_alpn_protocol() == ALPN_RENEWAL:
                peer = named_peer(ssl_object, self._datacenter)
                self._serve_joining(peer, self._renewal_methods(trust_anchor(ssl_object)), transport, early)
            else:
                self._check_cluster(pending, transport)
                self._serve(peer_of(ssl_object, self._datacenter), transport, early)
        except PkiError as error:
            self._log_rejection(pending.address, str(error), recurring=isinstance(error, OlderRelease))
            transport.abort()

    def _context_for(self, pending: _PendingConnection) -> ssl.SSLContext:
        if pending.joins and self.joining is not None:
            return self.joining.context
        return self.context if pending.link is None else pending.link.context

    def _serve_joining(self, peer: Peer, methods: Methods, transport: Any, early: EarlyData) -> None:
        """Serve a host that has no valid certificate. Raises PkiError."""
        if len(self._joins) >= JOINING_MAX:
            raise PkiError(f"{JOINING_MAX} hosts are already joining")
        connection = ServerConnection(
            peer,
            methods,
            self._calls,
            inflight_max=1,
            blocked=self._blocked,
            on_end=self._joins.discard,
            bytes_max=JOINING_BYTES_MAX,
        )
        self._joins.add(connection)
        asyncio.get_running_loop().call_later(JOINING_TIMEOUT_S, connection.abort)
        early.hand_over(transport, connection)

    def _answer_probe(self, peer: Peer, transport: Any) -> None:
        if self._is_banned(peer):
            state = ServerState.BANS
        elif peer.expires_at < time.time():
            state = ServerState.FINDS_EXPIRED
        elif self._blocked(peer.node):
            state = ServerState.UNREACHABLE
        else:
            state = self._raft_state()
        transport.write(state.encode())
        transport.close()

    def _serve(self, peer: Peer, transport: Any, early: EarlyData) -> None:
        protocol = transport.get_extra_info("ssl_object").selected_alpn_protocol()
        is_rpc = protocol in (ALPN_RPC, ALPN_RPC_PACED)
        if self._blocked(peer.node):
            transport.abort()
        elif self._is_restore_pending():  # the empty state would tell the peer that its tokens were deleted
            raise PkiError("this server accepts no hosts until `lictor setup server -restore` has finished")
        elif self._is_banned(peer):
            raise PkiError(f"{peer.node} {BANNED}")
        elif is_rpc and peer.role != SERVER and (reason := self._limit_reached()):
            raise PkiError(reason)
        elif is_rpc:
            connection = ServerConnection(
                peer,
                self._methods,
                self._calls,
                inflight_max=self._limits.rpc_inflight_max,
                blocked=self._blocked,
                on_end=self._on_connection_end,
                paced=protocol == ALPN_RPC_PACED,
            )
            self._connections.add(connection)
            self._on_connected(peer)
            early.hand_over(transport, connection)
        elif protocol in (*RAFT_PROTOCOLS, ALPN_NOTICES) and self._accept_raft is not None:
            if peer.role != SERVER:
                raise PkiError(f"{peer.node} is a {peer.role}: only a server may use raft")
            early.hand_over(transport, self._accept_raft(peer, protocol))
        else:
            raise PkiError(f"it offered {protocol}, but this port supports only {ALPN_RAFT} and {ALPN_RPC}")
