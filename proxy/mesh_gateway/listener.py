"""Serves the connections of a mesh gateway: reads the SNI, connects to the next hop, and relays.

The only next hops are those in the gateway's configuration: sidecars of its own cluster, gateways of linked
clusters, and servers if peering links use it. Nothing that a client sends is used as an address.

A ClientHello that this gateway is already relaying is dropped, which ends a loop that a wrong address has caused.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from proxy.config.configuration import Configuration
from proxy.limits.fair_shares import FairShares, client_of
from proxy.listeners.preread import AcceptedSocket
from proxy.logs.limited_log import LimitedLog
from proxy.mesh_gateway.dialing import Dial, connect_any
from proxy.mesh_gateway.greeting import Greeting, read_greeting
from proxy.mesh_gateway.peer_addresses import PeerAddresses
from proxy.mesh_gateway.relay import Relay
from proxy.mesh_gateway.reverse import ControlServer
from proxy.net.happy_eyeballs import dial
from proxy.net.hello import ALERT_BUSY, ALERT_UNRECOGNIZED_NAME, BadClientHello
from proxy.net.poller import Poller
from proxy.net.small_segments import dial_with_small_segments, has_small_segments
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Labels, Metrics
from raftstate.model.rows.mesh_gateway import (
    CONTROL_ROUTE,
    IDENTIFY_ROUTE,
    SERVERS_ROUTE,
    HostPort,
    RoutedName,
    servers_route,
    usable,
)
from raftstate.model.values.address import host_port
from raftstate.model.values.clusters import describe_cluster, peer_of

log = logging.getLogger("lictor.proxy.mesh_gateway")

GREETINGS_MAX = 2048
"""Maximum connections whose SNI has not arrived. One client may hold half of those that are free."""
CONNECTIONS_MAX = 20_000
DIAL_ERROR_S = 60.0
"""How long a failure to reach another cluster is reported."""
RECENT_DIAL_ERROR_S = 10.0
"""The same while a control connection is open. That connection may be dead without having timed out yet."""


class _Rejected(Exception):
    """A connection is not relayed. ``reason`` is a label for metrics, and the caller gets the TLS ``alert``."""

    def __init__(self, reason: str, text: str, alert: bytes = ALERT_UNRECOGNIZED_NAME) -> None:
        super().__init__(text)
        self.reason, self.alert = reason, alert


class _Connection(NamedTuple):
    client: str
    hello_id: bytes
    labels: Labels


class GatewayListener:
    """Routes and relays the connections of all of a gateway's ports."""

    def __init__(
        self, config: Configuration, poller: Poller, tasks: Tasks, metrics: Metrics, controls: ControlServer
    ) -> None:
        self._config, self._poller, self._tasks, self._metrics = config, poller, tasks, metrics
        self._controls, self._peer_addresses = controls, PeerAddresses(config, poller, tasks)
        self._greetings, self._connections = FairShares(GREETINGS_MAX), FairShares(CONNECTIONS_MAX)
        self._relays: dict[Relay, _Connection] = {}
        self._hello_ids: set[bytes] = set()
        self._dial_errors: dict[str, tuple[float, str]] = {}
        self._log = LimitedLog(log)

    @property
    def connection_count(self) -> int:
        """The number of connections that are relayed, or about to be."""
        return self._connections.in_use

    def active(self) -> Counter[Labels]:
        """Return the number of relayed connections, by their metric labels."""
        return Counter(connection.labels for connection in self._relays.values())

    def dial_error(self, cluster: str, *, has_control: bool) -> str:
        """Return why the last connection to a cluster's gateways failed; empty if it did not, or long ago."""
        failed_at, text = self._dial_errors.get(cluster, (0.0, ""))
        return text if time.monotonic() - failed_at < (RECENT_DIAL_ERROR_S if has_control else DIAL_ERROR_S) else ""

    def accept(self, fd: int, address: tuple[Any, ...]) -> None:
        """Serve a connection to one of the gateway's ports."""
        self._accept(fd, address, only_inbound=False)

    def accept_inbound(self, fd: int, address: tuple[Any, ...]) -> None:
        """Serve a connection that this gateway has dialed for a ticket. It can only be a call to this cluster."""
        self._accept(fd, address, only_inbound=True)

    def _accept(self, fd: int, address: tuple[Any, ...], *, only_inbound: bool) -> None:
        accepted, client = AcceptedSocket(fd, address), client_of(str(address[0]))
        if self._greetings.acquire(client):
            self._tasks.spawn(self._serve(accepted, client, only_inbound))
        else:
            self._reject(accepted, _Rejected("too-many-handshakes", "too many handshakes are pending", ALERT_BUSY))

    async def _serve(self, accepted: AcceptedSocket, client: str, only_inbound: bool) -> None:
        try:
            greeting = await self._greeting(accepted, client)
            name = RoutedName.parse(accepted.server_name)
            routing = self._config.mesh_gateway
            if not (self._config.ready and routing.is_known and self._config.registered):
                raise _Rejected("not-ready", "the gateway is not configured, or was deregistered", ALERT_BUSY)
            is_inbound = name is not None and name.cluster_label == routing.own_label
            is_control = name is not None and name.route in (CONTROL_ROUTE, IDENTIFY_ROUTE)
            if only_inbound and (is_control or not is_inbound):
                raise _Rejected("no-route", "a ticket was used for something other than a call to this cluster")
            if greeting.ticket:
                if not self._controls.redeem(greeting.ticket, accepted.fd):
                    raise _Rejected("bad-ticket", "its ticket is unknown, used or expired", b"")
            elif name is None:
                raise _Rejected("no-route", f"its SNI {accepted.server_name[:80]!r} is not one that sidecars send")
            elif is_control and is_inbound:
                serve = self._controls.accept if name.route == CONTROL_ROUTE else self._controls.identify
                if not serve(accepted, client):
                    raise _Rejected("bad-control", "no control connection is expected, or too many are pending")
            else:
                await self._relay(accepted, name, client, greeting.hello_id)
        except _Rejected as rejection:
            self._reject(accepted, rejection)
        except asyncio.CancelledError:
            accepted.close()
            raise

    async def _greeting(self, accepted: AcceptedSocket, client: str) -> Greeting:
        try:
            return await read_greeting(self._poller, accepted)
        except TimeoutError:
            raise _Rejected("timeout", "it sent no TLS ClientHello in time", b"") from None
        except BadClientHello as error:
            raise _Rejected("plain-text", str(error), b"") from None
        except OSError as error:
            raise _Rejected("closed", str(error), b"") from None
        finally:
            self._greetings.release(client)

    async def _relay(self, accepted: AcceptedSocket, name: RoutedName, client: str, hello_id: bytes) -> None:
        if hello_id in self._hello_ids:
            raise _Rejected("loop", "this gateway already relays it; check the gateways' WAN addresses")
        if not self._connections.acquire(client):
            raise _Rejected("too-many-connections", "the gateway has too many connections", ALERT_BUSY)
        self._hello_ids.add(hello_id)
        try:
            if name.route == SERVERS_ROUTE:
                next_hop_fd, labels = await self._connect_servers(name, str(accepted.address[0]))
            else:
                # A caller that suspects a wrong MTU needs small packets on every hop.
                dial_one = dial_with_small_segments if has_small_segments(accepted.fd) else dial
                next_hop_fd, labels = await self._connect(name, dial_one)
        except BaseException:
            self._release(client, hello_id)
            raise
        self._metrics.count("lictor_mesh_gateway_connections_total", 1, **dict(labels))
        relay = Relay(self._on_closed)
        self._relays[relay] = _Connection(client, hello_id, labels)
        relay.start(self._poller, accepted.fd, next_hop_fd)

    async def _connect_servers(self, name: RoutedName, source: str) -> tuple[int, Labels]:
        """Like `_connect`, for a peering link. A peer chooses its addresses, so only our servers may go there."""
        routing = self._config.mesh_gateway
        own, route = (routing.routes.get(servers_route(label)) for label in (routing.own_label, name.cluster_label))
        if own is None or route is None:
            raise _Rejected(
                "no-route", "it is a peering link, but PeerThroughMeshGateways is off or the peer is unknown"
            )
        if route is not own and all(host != source.removeprefix("::ffff:") for host, _ in own.addresses):
            raise _Rejected("no-route", "it is for a peer's servers, but does not come from a server's address")
        fd = await _dial(route.addresses, f"server of {describe_cluster('' if route is own else route.service)}")
        return fd, (("direction", "inbound" if route is own else "outbound"), ("destination", route.service))

    async def _connect(self, name: RoutedName, dial_one: Dial) -> tuple[int, Labels]:
        """Return a connection to the next hop, and the labels under which the relay is counted."""
        routing = self._config.mesh_gateway
        if name.cluster_label == routing.own_label:
            if (route := routing.routes.get(name.route)) is None:
                raise _Rejected("no-route", "it is for an instance that is not registered, or not exported")
            fd = await _dial(route.addresses, f"instance of {route.service}", dial_one)
            return fd, (("direction", "inbound"), ("destination", route.service))
        if (cluster := routing.by_label.get(name.cluster_label)) is None:
            raise _Rejected("no-route", "it is for a cluster that is neither federated nor peered with this one")
        what = f"mesh gateway of {describe_cluster(cluster.cluster)}"
        if cluster.dialable:
            if peer_of(cluster.cluster):
                dial_one = partial(self._peer_addresses.dial, cluster, dial_one)
            try:
                fd = await _dial([gateway.wan for gateway in usable(cluster.gateways or ())], what, dial_one)
            except _Rejected as rejection:
                self._dial_errors[cluster.cluster] = time.monotonic(), str(rejection)
                raise
            self._dial_errors.pop(cluster.cluster, None)
        else:
            try:
                fd = await self._controls.connect(cluster.cluster)
            except OSError as error:
                raise _Rejected(
                    "unreachable", f"no {what} dialed back: {str(error) or 'timed out'}", ALERT_BUSY
                ) from None
        return fd, (("direction", "outbound"), ("destination", cluster.cluster))

    def _on_closed(self, relay: Relay) -> None:
        connection = self._relays.pop(relay)
        self._release(connection.client, connection.hello_id)
        labels = dict(connection.labels)
        self._metrics.count("lictor_mesh_gateway_sent_bytes_total", relay.caller.received, **labels)
        self._metrics.count("lictor_mesh_gateway_received_bytes_total", relay.next_hop.received, **labels)

    def _release(self, client: str, hello_id: bytes) -> None:
        self._connections.release(client)
        self._hello_ids.discard(hello_id)

    def _reject(self, accepted: AcceptedSocket, rejection: _Rejected) -> None:
        accepted.close(rejection.alert)
        if rejection.reason != "closed":  # TCP health checks disconnect like this
            self._metrics.count("lictor_refused_total", direction="mesh-gateway", reason=rejection.reason)
            source = host_port(*accepted.address[:2])
            self._log.warning(rejection.reason, f"mesh gateway closed a connection from {source}: {rejection}")

    def close(self) -> None:
        """Reset all connections."""
        for relay in list(self._relays):
            relay.abort()


async def _dial(addresses: Sequence[HostPort], what: str, dial_one: Dial = dial) -> int:
    if not addresses:
        raise _Rejected("unreachable", f"there is no {what}", ALERT_BUSY)
    try:
        return (await connect_any(addresses, dial_one)).detach()
    except OSError as error:
        tried = ", ".join(host_port(*address) for address in addresses[:3])
        text = f"cannot connect to any {what} ({tried}): {error.strerror or 'timed out'}"
        raise _Rejected("unreachable", text, ALERT_BUSY) from None
