"""The outgoing side of one link: an mTLS connection to each server of the other datacenter, checked by pings."""

import asyncio
import logging
import math
import ssl
from collections.abc import Callable
from functools import partial

from node.backend.protocol.operator_rpcs import LinkServerStatus, LinkStatus
from node.backend.rpc.client import ClientConnection, dial
from node.config.settings import SERVER
from node.errors import OTHER_CLUSTER, NodeError, NoPath, OtherCluster, PkiError, Refused, TimedOut, Unreachable
from node.jobs import ServerJob
from node.multicluster.federation.api import DOWN, UP
from node.multicluster.federation.messages import PING, REMOVED, RETURN_ERROR_CHARS_MAX, Pong, peer_name
from node.multicluster.links.heartbeat import Heartbeats
from node.security.tls.contexts import ALPN_LINK, Peer
from node.security.tls.wrong_datacenter import WrongDatacenter
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff
from raftstate.clock import utc_now
from raftstate.model.rows.link import Link, LinkServer
from raftstate.model.values.times import format_time
from raftstate.transport.link import server_address

log = logging.getLogger("lictor.federation")

DIAL_TIMEOUT_S = 3.0
OFFER_TIMEOUT_S = 1.0
BACKOFF = Backoff(0.05, 2.0)
NEW_LINK_GRACE_S = 1.0
"""How long calls wait for a new link. The joining datacenter stores it last, and rejects connections until then."""
CONFIRM_S = 5.0
"""Longer than a dial and its backoff, so that a link that is just recovering does not count."""
PING_GAP_S_MAX = 3.0


class OneWayDetector:
    """Detects a link that works only in one direction, as behind NAT or a firewall. Pure."""

    def __init__(self) -> None:
        self._since = -math.inf
        self._pinged_at = -math.inf

    def on_ping(self, now: float, *, is_up: bool) -> None:
        """Record a ping, and whether this server could reach its sender's datacenter at that time."""
        if is_up or now - self._pinged_at > PING_GAP_S_MAX:
            self._since = now
        self._pinged_at = now

    def is_confirmed(self, now: float) -> bool:
        """Whether pings keep arriving although the link is down."""
        return now - self._pinged_at <= PING_GAP_S_MAX and self._pinged_at - self._since >= CONFIRM_S


class _RemoteServer:
    """The state of the connection to one server."""

    def __init__(self, server: LinkServer) -> None:
        self.server = server
        self.connection: ClientConnection | None = None
        self.pong = Pong("", False, False)
        self.rtt_s = 0.0
        self.has_failed = False
        """Whether the last attempt failed. If not, and there is no connection, calls wait for the current attempt."""
        self.offered: ClientConnection | None = None
        """A reverse connection that the server has opened, and that is not in use yet."""
        self.wake = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    @property
    def is_up(self) -> bool:
        return self.connection is not None and not self.connection.closed


class OutgoingLink:
    """This server's connections to one other datacenter."""

    def __init__(
        self,
        row: Link,
        context: ssl.SSLContext,
        blocked: Callable[[str], bool],
        own_error: Callable[[], WrongDatacenter | None],
        tasks: Tasks,
    ) -> None:
        """``blocked``: whether a simulated partition cuts off the server with this `peer_name`.

        ``own_error`` returns what is wrong with this server's certificate. The other side just closes the connection.
        """
        self.row = row
        self.context = context
        self._blocked = blocked
        self._own_error = own_error
        self._tasks = tasks
        self._servers: dict[LinkServer, _RemoteServer] = {}
        self._changed = asyncio.Event()
        self._up_at = asyncio.get_running_loop().time()
        self._grace_ends_at = self._up_at + NEW_LINK_GRACE_S
        self._logged_up = False
        self._error = ""
        self._error_reason = ""
        self._error_time = ""
        self._remedy = ""
        self._one_way = OneWayDetector()
        self.was_removed = False
        """Whether the other datacenter reports that this one was removed from the federation."""
        self.update(row, context)

    def update(self, row: Link, context: ssl.SSLContext) -> None:
        """Follow a change of the datacenter's servers, or of either side's certificates."""
        self.row = row
        self.context = context
        for server in self._servers.keys() - set(row.servers):
            self._stop(server)
        for server in row.servers:
            if server not in self._servers:
                remote = _RemoteServer(server)
                self._servers[server] = remote
                remote.task = self._tasks.start_job(ServerJob.FEDERATION_LINK, partial(self._maintain, remote))
        self.retry_now()
        self._notify()

    def close(self) -> None:
        """Close all connections."""
        for server in tuple(self._servers):
            self._stop(server)
        self._changed.set()

    def _stop(self, server: LinkServer) -> None:
        remote = self._servers.pop(server)
        if remote.task is not None:
            remote.task.cancel()
        if remote.offered is not None:
            remote.offered.abort()

    def accept_reverse(self, server: str) -> ClientConnection:
        """Return the protocol for a reverse connection, which carries this server's calls. Raises PkiError."""
        remote = next((item for item in self._servers.values() if item.server.name == server), None)
        if remote is None or self.row.dialable:
            raise PkiError(f"no reverse connection is expected from {peer_name(server, self.row.name)} yet")
        for old in filter(None, (remote.offered, remote.connection)):
            old.abort()
        peer = Peer(peer_name(server, self.row.name), SERVER, self.row.name)
        remote.offered = ClientConnection(
            peer, blocked=self._blocked, on_end=lambda connection: remote.wake.set(), paced=True
        )
        remote.wake.set()
        return remote.offered

    async def _take_offered(self, remote: _RemoteServer) -> ClientConnection:
        """Return the connection that a server behind NAT has opened. Raises Unreachable."""
        if remote.offered is None:
            remote.wake.clear()
            await wait_for_event(remote.wake, OFFER_TIMEOUT_S)
        connection = remote.offered
        remote.offered = None
        if connection is None:
            raise Unreachable(f"{remote.server.name} cannot be dialed, and has not connected to this server")
        return connection

    def retry_now(self) -> None:
        """End the backoff for the servers that are down."""
        for remote in self._servers.values():
            if not remote.is_up:
                remote.wake.set()

    @property
    def is_up(self) -> bool:
        """Whether any server responds."""
        return any(remote.is_up for remote in self._servers.values())

    def on_ping(self) -> str:
        """Record a ping from this datacenter, and return the `Pong.return_error` for it."""
        self._one_way.on_ping(asyncio.get_running_loop().time(), is_up=self.is_up)
        return self._error[:RETURN_ERROR_CHARS_MAX] if self._is_inbound_only() else ""

    def _is_inbound_only(self) -> bool:
        return not self.is_up and self._one_way.is_confirmed(asyncio.get_running_loop().time())

    def _best(self) -> _RemoteServer | None:
        """Return the server for calls: the leader, which need not forward them, or else one that knows a leader."""
        best = None
        for remote in self._servers.values():
            if remote.is_up:
                if remote.pong.is_leader:
                    return remote
                if best is None or remote.pong.known_leader > best.pong.known_leader:
                    best = remote
        return best

    async def _wait_for_best(self) -> _RemoteServer:
        while (best := self._best()) is None:
            grace_s = self._grace_ends_at - asyncio.get_running_loop().time()
            if grace_s <= 0 and all(remote.has_failed for remote in self._servers.values()):
                raise NoPath.unreachable(self.row.name, self._error or "it has no servers")
            self._changed.clear()
            await wait_for_event(self._changed, grace_s if grace_s > 0 else None)
        return best

    async def connection(self) -> ClientConnection:
        """Return the connection for calls. Raises NoPath, without waiting if the link is known to be down."""
        connection = (await self._wait_for_best()).connection
        assert connection is not None
        return connection

    async def extra_connection(self) -> ClientConnection:
        """Open another connection, which the caller must close. Raises NoPath."""
        try:
            return await self._dial((await self._wait_for_best()).server, lambda connection: None)
        except Unreachable as error:
            raise NoPath.unreachable(self.row.name, str(error)) from None

    def status(self) -> LinkStatus:
        """Return the link's state for operators."""
        best = self._best()
        now = asyncio.get_running_loop().time()
        remotes = sorted(self._servers.values(), key=lambda remote: remote.server.name)
        servers = [_server_status(remote) for remote in remotes]
        return {
            "Datacenter": self.row.name,
            "State": DOWN if best is None else UP,
            "RTTMs": min((server["RTTMs"] for server in servers if server["State"] == UP), default=0.0),
            "DownForMs": int((now - self._up_at) * 1000) if best is None else 0,
            "Servers": servers,
            "KnownLeader": best is not None and (best.pong.is_leader or best.pong.known_leader),
            "Dialable": self.row.dialable,
            "InboundOnly": self._is_inbound_only(),
            "ReturnError": "" if best is None else best.pong.return_error,
            "LastError": self._error,
            "LastErrorReason": self._error_reason,
            "LastErrorTime": self._error_time,
            "Remedy": self._remedy if best is None else "",
        }

    # -- staying connected -----------------------------------------------------------------------------------------

    async def _maintain(self, remote: _RemoteServer) -> None:
        failures = 0
        while True:
            connection = None
            try:
                if self.row.dialable:
                    connection = await self._dial(remote.server, lambda connection: remote.wake.set())
                else:
                    connection = await self._take_offered(remote)
                pings = Heartbeats(connection, PING, Pong)
                for _ in rounds():
                    remote.wake.clear()
                    await self._ping(remote, pings)
                    remote.connection = connection
                    remote.has_failed = False
                    failures = 0
                    self._notify()
                    await pings.pause(remote.wake)
            except NodeError as error:
                # A connection that was closed, not timed out, gets one more attempt before calls fail.
                remote.has_failed = remote.connection is None or isinstance(error, TimedOut)
                self._record_error(remote, error)
            finally:
                remote.connection = None
                if connection is not None:
                    connection.abort()
            self._notify()
            remote.wake.clear()
            if remote.has_failed and remote.offered is None:
                failures += 1
                await wait_for_event(remote.wake, BACKOFF.delay_s(failures))

    async def _dial(self, server: LinkServer, on_end: Callable[[ClientConnection], None]) -> ClientConnection:
        name = peer_name(server.name, self.row.name)
        connection = await dial(
            server_address(server.address),
            self.context,
            self.row.name,
            expect_node=server.name,
            timeout_s=DIAL_TIMEOUT_S,
            blocked=lambda node: self._blocked(name),
            on_end=on_end,
            protocol=ALPN_LINK,
        )
        connection.peer = Peer(name, SERVER, self.row.name)
        return connection

    async def _ping(self, remote: _RemoteServer, pings: Heartbeats[Pong]) -> None:
        """Measure the round-trip time, and learn whether the server is the leader. Raises NodeError."""
        if (pong := await pings.send()) is None:
            return
        if pong.cluster_id != self.row.cluster_id:
            raise OtherCluster(f"{pings.connection.peer.node} at {remote.server.address} {OTHER_CLUSTER}")
        remote.pong = pong
        remote.rtt_s = pings.average(remote.rtt_s)
        self._up_at = asyncio.get_running_loop().time()
        self.was_removed = False
        pings.require_leader(any(other.is_up and other.pong.known_leader for other in self._servers.values()))

    def _record_error(self, remote: _RemoteServer, error: NodeError) -> None:
        self.was_removed = self.was_removed or (isinstance(error, Refused) and error.reason == REMOVED)
        cause = self._own_error()
        if isinstance(error.__cause__, WrongDatacenter) and error.__cause__.node == remote.server.name:
            cause = cause or error.__cause__
        if cause is not None:
            self._error = cause.cause
            self._remedy = cause.remedy
        else:
            self._error = str(error)
            self._remedy = ""
        self._error_reason = error.link_reason if cause is None and isinstance(error, OtherCluster) else ""
        self._error_time = format_time(utc_now())
        log.debug("federation: %s: %s", peer_name(remote.server.name, self.row.name), error)

    def _notify(self) -> None:
        """Wake the calls that wait for a connection, and log a change of the link's state."""
        self._changed.set()
        if self.is_up and not self._logged_up:
            self._logged_up = True
            self._grace_ends_at = 0.0
            log.info("federation: the link to datacenter %s is up", self.row.name)
        elif self._logged_up and all(remote.has_failed for remote in self._servers.values()):
            self._logged_up = False
            log.warning("federation: the link to datacenter %s is down: %s", self.row.name, self._error)


def _server_status(remote: _RemoteServer) -> LinkServerStatus:
    return {
        "Name": remote.server.name,
        "Address": remote.server.address,
        "State": UP if remote.is_up else DOWN,
        "Leader": remote.is_up and remote.pong.is_leader,
        "Version": remote.pong.version,
        "RTTMs": round(remote.rtt_s * 1000, 3) if remote.is_up else 0.0,
    }
