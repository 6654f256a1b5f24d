"""Reverse dialing, which carries calls into a cluster behind NAT.

Each gateway of that cluster holds a control connection to every gateway of the other cluster. To relay a call to it,
a gateway sends a random, single-use ticket over a control connection. The gateway behind NAT dials back, presents the
ticket, and serves the new connection as if it had accepted it.
"""

import asyncio
import logging
import os
import random
import secrets
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from proxy.config.configuration import Configuration
from proxy.errors import BadCertificate
from proxy.identity.contexts import explain_handshake_failure
from proxy.limits.fair_shares import FairShares
from proxy.listeners.preread import AcceptedSocket
from proxy.logs.limited_log import LimitedLog
from proxy.mesh_gateway.control import HEARTBEAT, ControlConnection, gateway_error
from proxy.mesh_gateway.dialing import CONNECT_TIMEOUT_S, connect_any
from proxy.mesh_gateway.greeting import TICKET_BYTES, TICKET_PREFIX
from proxy.net.acceptor import OnAccept
from proxy.net.happy_eyeballs import race
from proxy.net.jobs import ProxyJob, record_success, rounds
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.net.tls import TlsTransport
from raftstate.backoff import Backoff
from raftstate.model.rows.mesh_gateway import CONTROL_ROUTE, GATEWAYS_MAX, HostPort, RoutedName
from raftstate.model.values.address import host_port
from raftstate.model.values.clusters import describe_cluster

log = logging.getLogger("lictor.proxy.mesh_gateway")

HANDSHAKES_MAX = 128
CONTROLS_PER_CLUSTER_MAX = 2 * GATEWAYS_MAX
"""During a reload, a gateway has two processes."""
DIALS_MAX = 1024
"""Maximum tickets that are being dialed for at a time."""
NEXT_TICKET_S = 0.5
"""How long one gateway has to dial back before another is asked too."""
RETRY_MIN_S, RETRY_MAX_S = 0.1, 1.0
RECONNECT_WAIT_S = 2.0


class ControlServer:
    """The side that can be dialed: accepts control connections, and issues tickets."""

    def __init__(self, config: Configuration, poller: Poller, tasks: Tasks) -> None:
        self._config, self._poller, self._tasks = config, poller, tasks
        self.connections: set[ControlConnection] = set()
        self._connected = asyncio.Event()
        self._handshakes = FairShares(HANDSHAKES_MAX)
        self._tickets: dict[bytes, asyncio.Future[int]] = {}
        self._closed = False
        self._log = LimitedLog(log)

    def accept(self, accepted: AcceptedSocket, client: str) -> bool:
        """Serve a control connection; return False, leaving the socket open, if it cannot be accepted."""
        is_expected = any(not cluster.dialable for cluster in self._config.mesh_gateway.clusters.values())
        if not (is_expected and self._handshakes.acquire(client)):
            return False
        self._tasks.spawn(self._serve(accepted, client))
        return True

    def identify(self, accepted: AcceptedSocket, client: str) -> bool:
        """Like :meth:`accept`, for a peer's gateway that only verifies our certificate."""
        if not self._handshakes.acquire(client):
            return False
        self._tasks.spawn(self._identify(accepted, client))
        return True

    async def _identify(self, accepted: AcceptedSocket, client: str) -> None:
        connection = ControlConnection()
        try:
            with suppress(OSError, BadCertificate):  # it disconnects as soon as it has our certificate
                await self._handshake(connection, accepted)
        finally:
            self._handshakes.release(client)
            connection.close()

    async def _serve(self, accepted: AcceptedSocket, client: str) -> None:
        connection = ControlConnection()
        try:
            try:
                await self._handshake(connection, accepted)
            finally:
                self._handshakes.release(client)
            if not self._closed and len(self._of(connection.cluster)) < CONTROLS_PER_CLUSTER_MAX:
                connection.on_frame = lambda frame: None  # only heartbeats come back
                self.connections.add(connection)
                self._connected.set()
                await connection.run(sends_heartbeats=True)
        except (OSError, BadCertificate) as error:
            cause, text = explain_handshake_failure(error)
            self._log.warning(cause, f"rejected a control connection from {accepted.address[0]}: {text}")
        finally:
            self.connections.discard(connection)
            connection.close()

    async def _handshake(self, connection: ControlConnection, accepted: AcceptedSocket) -> None:
        assert self._config.material is not None
        try:
            context = self._config.material.server.current()
        except OSError:
            accepted.close()
            raise
        transport = TlsTransport(self._poller, connection, context, server=True)
        transport.accepted(accepted.fd, accepted.address)
        await connection.authenticate(transport, self._config)

    def _of(self, cluster: str) -> list[ControlConnection]:
        return [item for item in self.connections if item.cluster == cluster and not item.closed.is_set()]

    async def connect(self, cluster: str) -> int:
        """Have a gateway of a cluster dial back, and return that connection. Raises OSError.

        Without a control connection, this waits briefly for one, because either gateway may have just reloaded.
        """
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            while True:
                connections = await self._until_connected(cluster)
                random.shuffle(connections)
                with suppress(ConnectionError):  # all of them were closed
                    return await race(map(self._ask, connections), NEXT_TICKET_S, os.close)

    async def _until_connected(self, cluster: str) -> list[ControlConnection]:
        try:
            async with asyncio.timeout(RECONNECT_WAIT_S):
                while not (connections := self._of(cluster)):
                    self._connected.clear()
                    await self._connected.wait()
        except TimeoutError:
            raise OSError("none has a control connection to this gateway") from None
        return connections

    async def _ask(self, connection: ControlConnection) -> int:
        ticket = secrets.token_bytes(TICKET_BYTES)
        dialed: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._tickets[ticket] = dialed
        lost = asyncio.ensure_future(connection.closed.wait())
        try:
            connection.send(ticket)
            await asyncio.wait((dialed, lost), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if dialed.done():
                os.close(dialed.result())
            raise
        finally:
            self._tickets.pop(ticket, None)
            lost.cancel()
        if not dialed.done():
            raise ConnectionResetError("the control connection was closed")
        return dialed.result()

    def redeem(self, ticket: bytes, fd: int) -> bool:
        """Pass a connection to the call that waits for this ticket; return False if none does."""
        dialed = self._tickets.pop(ticket, None)
        if dialed is not None:
            dialed.set_result(fd)
        return dialed is not None

    def close(self) -> None:
        """Close all control connections, and accept no more."""
        self._closed = True
        for connection in self.connections:
            connection.close()


class ControlClients:
    """The side behind NAT: holds a control connection to each remote gateway, and dials back for its tickets."""

    def __init__(self, config: Configuration, poller: Poller, tasks: Tasks, on_call: OnAccept) -> None:
        self._config, self._poller, self._tasks, self._on_call = config, poller, tasks, on_call
        self.connections: set[ControlConnection] = set()
        self._holders: dict[tuple[str, str, HostPort], asyncio.Task[None]] = {}
        self._errors: dict[tuple[str, HostPort], str] = {}
        self._dials = 0

    def update(self, *, serving: bool) -> None:
        """Connect to new gateways, and disconnect from those that have left. Without ``serving``, from all."""
        wanted = {
            (cluster.cluster, cluster.label, gateway.wan)
            for cluster in self._config.mesh_gateway.clusters.values()
            if serving and cluster.dialable and not cluster.dials_us
            for gateway in cluster.gateways or ()
        }
        for key in self._holders.keys() - wanted:
            self._holders.pop(key).cancel()
        for key in wanted - self._holders.keys():
            self._holders[key] = self._tasks.start_job(ProxyJob.GATEWAY_CONTROL, partial(self._hold, *key))

    def error(self, cluster: str) -> str:
        """Return why a control connection to a cluster cannot be opened; empty if none has failed."""
        return next((text for (name, _), text in self._errors.items() if name == cluster), "")

    async def _hold(self, cluster: str, label: str, address: HostPort) -> None:
        key, backoff = (cluster, address), Backoff(RETRY_MIN_S, RETRY_MAX_S)
        what = f"control connection to the mesh gateway {host_port(*address)} of {describe_cluster(cluster)}"

        def on_accepted() -> None:
            backoff.reset()
            self._errors.pop(key, None)
            log.info("opened a %s", what)

        try:
            for _ in rounds():
                if problem := await self._run(cluster, label, address, on_accepted):
                    text = f"cannot open a {what}: {problem}"
                    if self._errors.get(key) != text:
                        log.warning("%s; retrying", text)
                    self._errors[key] = text
                await asyncio.sleep(backoff.next_s())
        finally:
            self._errors.pop(key, None)

    async def _run(self, cluster: str, label: str, address: HostPort, on_accepted: Callable[[], None]) -> str:
        """Run one control connection until it ends. Return why it could not be established, if it was not."""
        connection = ControlConnection()

        def on_frame(frame: bytes) -> None:
            if connection not in self.connections:
                self.connections.add(connection)
                on_accepted()
            if frame == HEARTBEAT:
                connection.send(HEARTBEAT)
            elif self._dials < DIALS_MAX:
                self._dials += 1
                self._tasks.spawn(self._dial_back(address, frame))

        try:
            await connection.open(
                await connect_any([address]), RoutedName(CONTROL_ROUTE, label), self._poller, self._config
            )
            if connection.cluster != cluster:
                return f"it belongs to {describe_cluster(connection.cluster)}"
            connection.on_frame = on_frame
            record_success()
            await connection.run(sends_heartbeats=False)
            return "" if connection in self.connections else "it rejected this gateway; see its log"
        except (OSError, BadCertificate) as error:
            if isinstance(error, ssl.SSLError | BadCertificate):
                return explain_handshake_failure(error)[1]
            return error.strerror or str(error) or "timed out"
        finally:
            self.connections.discard(connection)
            connection.close()

    async def _dial_back(self, address: HostPort, ticket: bytes) -> None:
        try:
            with await connect_any([address]) as sock:
                sock.send(TICKET_PREFIX + ticket)  # it fits the empty send buffer
                self._on_call(sock.detach(), address)
        except OSError as error:
            log.debug("cannot dial back to %s: %s", host_port(*address), error)  # it asks another gateway
        finally:
            self._dials -= 1


def close_untrusted(connections: set[ControlConnection], config: Configuration) -> None:
    """Close the control connections of gateways that were revoked or deregistered, or whose cluster was unlinked."""
    for connection in connections:
        assert connection.handshake is not None
        if (error := gateway_error(connection.handshake, config)) is not None:
            log.info("closing a control connection: %s", error)
            connection.close()
