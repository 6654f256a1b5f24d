"""Decides about intercepted connections to addresses outside the mesh: terminating gateway, passthrough or reset."""

import asyncio
import errno
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, override

from proxy.config.configuration import Configuration
from proxy.config.destinations import RESTRICTED
from proxy.listeners.intercepted import local_address
from proxy.listeners.passthrough import Passthrough, relay_socket
from proxy.listeners.preread import HELLO_PEEK_BYTES, AcceptedSocket, Preread
from proxy.net.host_lookups import HostLookups
from proxy.net.poller import Poller
from proxy.net.reachable import probe_address
from proxy.net.resolved_names import ResolvedNames, requested_host
from proxy.net.tasks import Tasks
from proxy.net.tcp import LINGER_RESET, with_socket
from proxy.telemetry.egress import EgressTelemetry
from raftstate.model.proxy.observations import FailureStreak
from raftstate.model.proxy.redirection import is_probe
from raftstate.model.proxy.transparent import (
    LOCAL_HOST,
    MESH_ONLY,
    UNKNOWN_ADDRESS,
    UNREADABLE,
    VIRTUAL_V4,
    VIRTUAL_V6,
    EgressCounts,
)
from raftstate.model.values.address import host_port

FIRST_BYTES_WAIT_S = 0.25
"""How long a client has to name its host. In some protocols the server speaks first."""
PROBE_TIMEOUT_S = 5.0
FALLBACKS_MAX = 8
DIALED_MAX = 512
"""The length of the dialed names, which share a control frame with the name of the service."""
FindNames = Callable[[], Awaitable[tuple[str, ...]]]
IpAddress = IPv4Address | IPv6Address


class Egress:
    """Serves the connections whose address belongs to no service. ``to_upstream`` takes those whose hostname does."""

    def __init__(
        self,
        config: Configuration,
        poller: Poller,
        tasks: Tasks,
        to_upstream: Callable[[str, AcceptedSocket, str], None],
    ) -> None:
        self._config, self._poller, self._tasks, self._to_upstream = config, poller, tasks, to_upstream
        self.names = ResolvedNames()
        """The names that the app has resolved."""
        self.host_ports: frozenset[int] = frozenset()
        """The ports on the host's loopback addresses that the app may reach."""
        self.telemetry = EgressTelemetry()
        self._relays: set[Passthrough] = set()
        self._undecided = 0
        self._lookups = HostLookups(tasks)

    @property
    def live_calls(self) -> int:
        """The number of open connections."""
        return len(self._relays) + self._undecided

    def accept(self, fd: int, peer: tuple[Any, ...], packed: bytes, port: int, *, tproxy: bool = False) -> None:
        """Serve a connection whose original destination is ``packed`` and ``port``. Raises OSError."""
        accepted, address, destinations = AcceptedSocket(fd, peer), ip_address(packed), self._config.destinations
        names = self.names.by_address.get(packed, ())
        if address.is_loopback and port in self.host_ports:
            self._relay(accepted, [address], Passthrough(self._relays, None, str(address), port))
        elif is_probe(packed):
            accepted.close()
        elif (blocked := self._blocked(address, port)) is not None:
            self.block(accepted, *blocked)
        elif not tproxy and _is_listener(fd, peer, packed, port):
            self.block(accepted, str(address), port, LOCAL_HOST)
        elif len(names) == 1 and (siblings := destinations.siblings(names, port)):
            self._route_later(accepted, address, port, partial(self._with_siblings, names, siblings, packed))
        elif len(names) != 1 and (destinations.has_hosts(port) or destinations.config.mesh_destinations_only):
            self._route_later(accepted, address, port, partial(self._candidates, accepted, packed, port))
        else:
            self._route(accepted, address, port, names)

    async def would_accept(self, packed: bytes, port: int) -> bool | None:
        """See `proxy.listeners.handshakes.Accepts`. It is True if the client's first bytes may decide the route."""
        address, destinations = ip_address(packed), self._config.destinations
        names = self.names.by_address.get(packed, ())
        host, is_passed = names[0] if names else str(address), address.is_loopback and port in self.host_ports
        if not is_passed:
            blocked, mesh_only = self._blocked(address, port), destinations.config.mesh_destinations_only
            needs_route = bool(destinations.for_host(host, port)) if len(names) == 1 else destinations.has_hosts(port)
            if blocked is None and needs_route:
                return True
            if blocked is not None or mesh_only:
                self.telemetry.blocked(*(blocked or (host, port, MESH_ONLY)))
                return False
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await probe_address(_probe_socket, _family(address), (str(address), port))
        except OSError as error:
            if not is_passed:
                self.telemetry.unreachable(host, port, error.strerror or f"no response within {PROBE_TIMEOUT_S:g} s")
            return None if isinstance(error, TimeoutError) else False
        return True

    def _blocked(self, address: IpAddress, port: int) -> tuple[str, int, str] | None:
        """Return the host, the port and the reason if a destination is blocked whatever its hostname."""
        if address in VIRTUAL_V4 or address in VIRTUAL_V6:
            return self.names.by_address.get(address.packed, (str(address),))[0], port, UNKNOWN_ADDRESS
        if getattr(address, "ipv4_mapped", None) is not None or self._is_forbidden(address, port):
            return str(address), port, LOCAL_HOST
        return (str(address), port, UNREADABLE) if self._is_restricted(address, port) else None

    def _is_forbidden(self, address: IpAddress, port: int) -> bool:
        """Whether a destination is the host's loopback or the agent's API."""
        if address.is_loopback or not any(address.packed[: 1 if address.version == 4 else 16]):
            return True
        settings = self._config.destinations.config
        return port in settings.agent_ports and not settings.agent_on_loopback and _is_local(address)

    def _route_later(self, accepted: AcceptedSocket, address: IpAddress, port: int, find_names: FindNames) -> None:
        self._undecided += 1
        self._tasks.spawn(self._find_route(accepted, address, port, find_names))

    async def _find_route(
        self, accepted: AcceptedSocket, address: IpAddress, port: int, find_names: FindNames
    ) -> None:
        try:
            try:
                names = await find_names()
            except BaseException:
                accepted.close()
                raise
            self._route(accepted, address, port, names)
        except OSError:
            pass  # the client is gone
        finally:
            self._undecided -= 1

    async def _with_siblings(self, names: tuple[str, ...], siblings: list[str], packed: bytes) -> tuple[str, ...]:
        """Add the further names by which the app may know an address, having resolved them elsewhere."""
        return *names, *await self._lookups.resolving_to(packed, siblings, FIRST_BYTES_WAIT_S)

    async def _candidates(self, accepted: AcceptedSocket, packed: bytes, port: int) -> tuple[str, ...]:
        """Return the possible hostnames of a connection, the most likely first.

        Its SNI or Host selects a ``Destination`` only if it resolves to the dialed address.
        """
        requested = await _read_host(self._poller, accepted)
        destinations, names = self._config.destinations, self.names.by_address.get(packed, ())
        if requested in names:
            return (requested,)
        if requested and (
            not destinations.for_host(requested, port) or await self._lookups.resolving_to(packed, [requested])
        ):
            return requested, *names
        if names:
            return await self._with_siblings(names, destinations.siblings(names, port), packed)
        # The app has not used this sidecar's resolver.
        if requested:  # no Destination but the one that it names may take the connection
            return await self._lookups.resolving_to(packed, destinations.siblings((requested,), port))
        hosts = [host for host in destinations.hosts_by_port.get(port, ()) if "*" not in host]
        return await self._lookups.resolving_to(packed, hosts)

    def _route(self, accepted: AcceptedSocket, address: IpAddress, port: int, names: tuple[str, ...]) -> None:
        destinations, resolved = self._config.destinations, self.names.by_address.get(address.packed, ())
        for name in names:
            if (upstream := destinations.for_host(name, port)) == RESTRICTED:
                self.block(accepted, name, port, UNREADABLE)
                return
            if upstream:
                others = {item for item in (*names, *resolved) if destinations.for_host(item, port) == upstream}
                self._to_upstream(upstream, accepted, _dialed(name, sorted(others - {name}), port))
                return
        if destinations.config.mesh_destinations_only:
            self.block(accepted, names[0] if names else str(address), port, MESH_ONLY)
            return
        confirm = None if len(resolved) == 1 else partial(self._confirm, address.packed)
        host = resolved[0] if resolved else str(address)
        addresses = [address, *self._fallback(address, port)]
        self._relay(accepted, addresses, Passthrough(self._relays, self.telemetry, host, port, confirm))

    def _fallback(self, address: IpAddress, port: int) -> list[IpAddress]:
        """Return the same host's other addresses, if connections to them would be passed through too.

        The app would try them next, but it has already seen its connection succeed.
        """
        destinations = self._config.destinations
        others = (
            ip_address(packed)
            for packed in self.names.others(address.packed)[:FALLBACKS_MAX]
            if packed not in destinations.by_address
            and (packed, port) not in destinations.by_endpoint
            and not destinations.for_pod(packed, port)
        )
        return [other for other in others if self._blocked(other, port) is None]

    def _is_restricted(self, address: IpAddress, port: int) -> bool:
        destinations = self._config.destinations
        return destinations.is_restricted(str(address)) or destinations.is_restricted(str(address), port)

    def _confirm(self, packed: bytes, relay: Passthrough, host: str) -> None:
        """Count a connection under its SNI or Host only if that name leads to the same address.

        A gateway resolves the name, so an external service that is learned from any other would break the call.
        """

        async def look_up() -> None:
            relay.count_as(host if await self._lookups.resolving_to(packed, [host]) else relay.host)

        if host in self.names.by_address.get(packed, ()):
            relay.count_as(host)
        else:
            self._tasks.spawn(look_up())

    def _relay(self, accepted: AcceptedSocket, addresses: list[IpAddress], relay: Passthrough) -> None:
        targets = [(_family(address), (str(address), relay.port)) for address in addresses]
        relay.start(self._poller, accepted.fd, accepted.address, targets)

    def block(self, accepted: AcceptedSocket, host: str, port: int, reason: str) -> None:
        """Reset a connection, and count it."""
        self.telemetry.blocked(host, port, reason)
        with suppress(OSError):
            with_socket(accepted.fd, lambda sock: sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET))
        accepted.close()

    def enforce(self) -> None:
        """Cut the connections that the configuration no longer allows."""
        if self._config.destinations.config.mesh_destinations_only:
            for relay in [relay for relay in self._relays if relay.leaves_mesh]:
                relay.count()
                relay.leaves_mesh = False
                self.telemetry.blocked(relay.host, relay.port, MESH_ONLY)
                relay.terminate()

    def report(self) -> tuple[EgressCounts, ...]:
        """Return the counts by destination."""
        return self.telemetry.report()

    def failing_targets(self) -> tuple[FailureStreak, ...]:
        """Return the destinations that accept no connections."""
        return self.telemetry.failing.report(time.time())

    def count_silent(self) -> None:
        """Count the connections on which nothing has been sent yet."""
        for relay in self._relays:
            relay.count()

    def close(self) -> None:
        """Reset all relayed connections."""
        for relay in list(self._relays):
            relay.terminate()


class _HostPreread(Preread):
    """Finds the SNI or the Host header."""

    @override
    def _read(self) -> bool:
        host = requested_host(self._peek(HELLO_PEEK_BYTES))
        self.accepted.server_name = host or ""
        return host is not None


async def _read_host(poller: Poller, accepted: AcceptedSocket) -> str:
    """Return the host that a client names in its first bytes, which stay in the socket; empty if it names none."""
    done = asyncio.Event()
    preread = _HostPreread(poller, accepted, lambda *_: done.set())
    preread.start()
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_BYTES_WAIT_S):
                await done.wait()
    finally:
        preread.stop(None)
    return accepted.server_name


def _dialed(name: str, others: list[str], port: int) -> str:
    """Return the names of a dialed address for the gateway, which lets a request's Host choose only among them."""
    text = host_port(name, port)
    for other in others:
        if len(longer := f"{text} {host_port(other, port)}") <= DIALED_MAX:
            text = longer
    return text


def _probe_socket(family: int, kind: int) -> socket.socket:
    return socket.socket(family, kind, fileno=relay_socket(family).detach())


def _is_listener(fd: int, peer: tuple[Any, ...], packed: bytes, port: int) -> bool:
    """Whether a connection was made to the listener itself, instead of being redirected to it."""
    with suppress(OSError):
        return local_address(fd, peer) == (packed, port)
    return False


def _family(address: IpAddress) -> int:
    return socket.AF_INET if address.version == 4 else socket.AF_INET6


def _is_local(address: IpAddress) -> bool:
    """Whether an address may belong to this host."""
    try:
        with socket.socket(_family(address), socket.SOCK_DGRAM) as sock:
            sock.bind((str(address), 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True
