"""The outbound listener of transparent mode, which routes each connection by its original destination."""

import asyncio
import os
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from proxy.config.configuration import Configuration
from proxy.listeners.egress import Egress
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.intercepted import local_address, original_destination
from proxy.listeners.preflight import would_accept
from proxy.listeners.preread import AcceptedSocket
from proxy.listeners.upstream import Upstream
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.net.tcp import TcpTransport
from proxy.telemetry.dialed_ports import DialedPorts, InstanceAddressPorts
from raftstate.model.proxy.observations import DialedPort
from raftstate.model.proxy.transparent import (
    CLUSTER_IP,
    NO_UPSTREAM,
    UNDECLARED_PORT,
    parse_upstream_name,
    upstream_name,
)

UPSTREAM_WAIT_S = 10.0
"""How long a connection waits for its upstream to be created. This covers a restart of the agent."""
WAITING_MAX = 4096
OTHER_FAMILY_S = 1.0
"""How soon after a check a client is expected to try the same service over the other IP version."""
OnUse = Callable[[Collection[str]], None]
"""Receives the names of on-demand upstreams that are needed."""


class Destination(msgspec.Struct, frozen=True):
    """Where an intercepted connection goes in the mesh."""

    upstream: str
    port: int | None = None
    """The number that the app has dialed, if it still has to select one of the service's ports."""
    dialed: str | None = None
    """Only for an external service: see :attr:`proxy.http.client.Client.dialed`."""


class _Waiting(msgspec.Struct, frozen=True):
    """A connection whose upstream has not been created yet."""

    accepted: AcceptedSocket
    destination: Destination
    deadline: float


class TransparentListener:
    """Passes connections to on-demand upstreams, which then serve them exactly as a declared upstream does."""

    def __init__(
        self, config: Configuration, upstreams: Mapping[str, Upstream], poller: Poller, tasks: Tasks
    ) -> None:
        self._config, self._upstreams, self._poller = config, upstreams, poller
        self.egress = Egress(config, poller, tasks, self._to_upstream)
        self.on_use: OnUse = lambda names: None
        self._used: set[str] = set()
        """The upstreams that have received a connection since the last call of ``on_use``."""
        self._waiting: dict[str, list[_Waiting]] = {}
        """By upstream, oldest first."""
        self._dialed_ports, self._address_ports = DialedPorts(), InstanceAddressPorts()
        self.egress.telemetry.on_outcome = lambda host, port, ok: self._address_ports.record(
            host, port, ok, time.time()
        )
        self._upstreams_changed = asyncio.Event()
        self._checks: dict[tuple[str, int], tuple[int, asyncio.Task[bool]]] = {}
        """By upstream and port, the latest check that only one IP version has used, with its address length."""

    @property
    def live_calls(self) -> int:
        """The number of open connections that no upstream has."""
        return self._waiting_count + self.egress.live_calls

    @property
    def _waiting_count(self) -> int:
        return sum(map(len, self._waiting.values()))

    def accept(self, tproxy: bool, fd: int, peer: tuple[Any, ...]) -> None:
        """Serve a connection that was intercepted by TPROXY, or else by NAT. Raises OSError."""
        try:
            address = local_address(fd, peer) if tproxy else original_destination(fd, peer)
        except OSError:
            os.close(fd)
            raise
        if (destination := self._destination_at(address)) is not None:
            self._serve(AcceptedSocket(fd, peer), destination)
        else:
            self.egress.accept(fd, peer, *address, tproxy=tproxy)

    def _destination_at(self, address: tuple[bytes, int]) -> Destination | None:
        """Return what is at a packed IP address and a port; None if that is outside the mesh."""
        packed, port = address
        destinations = self._config.destinations
        if (name := destinations.by_address.get(packed)) is not None:
            return Destination(name, port)
        if (name := destinations.by_endpoint.get(address)) is not None:
            return Destination(name, dialed=destinations.dialed.get(address))
        if name := destinations.for_pod(packed, port):
            return Destination(name)
        if (name := self.egress.names.upstream_of(packed, self._upstreams)) is not None:
            return Destination(name, port)
        return None

    async def would_accept(self, packed: bytes, port: int) -> bool | None:
        """See `proxy.listeners.handshakes.Accepts`. A failure is counted like that of an accepted connection.

        A client tries both addresses of a service for one call. They share a check, so that its failure counts once.
        """
        destination = self._destination_at((packed, port))
        if destination is None:
            return await self.egress.would_accept(packed, port)
        key = destination.upstream, port
        if (earlier := self._checks.pop(key, None)) is not None and earlier[0] != len(packed):
            return await earlier[1]
        entry = self._checks[key] = len(packed), asyncio.create_task(self._check(destination))

        def forget() -> None:
            if self._checks.get(key) is entry:
                del self._checks[key]

        try:
            return await entry[1]
        finally:
            asyncio.get_running_loop().call_later(OTHER_FAMILY_S, forget)

    async def _check(self, destination: Destination) -> bool:
        name = destination.upstream
        try:
            upstream = await self._await_upstream(name)
            if port := destination.port:
                if (selected := self._select_port(upstream, port)) is None:
                    self.egress.telemetry.blocked(name, port, UNDECLARED_PORT)
                    return False
                upstream = await self._await_upstream(selected)
        except TimeoutError:
            self.egress.telemetry.blocked(name, 0, NO_UPSTREAM)
            return False
        return await would_accept(upstream, self._poller)

    async def _await_upstream(self, name: str) -> Upstream:
        """Request an upstream unless it exists. Raises TimeoutError."""
        self._used.add(name)
        if name not in self._upstreams:
            self.on_use((name,))
        async with asyncio.timeout(UPSTREAM_WAIT_S):
            while (upstream := self._upstreams.get(name)) is None:
                await self._upstreams_changed.wait()
        return upstream

    def _to_upstream(self, name: str, accepted: AcceptedSocket, dialed: str) -> None:
        """Serve a connection that `egress` has routed by its hostname."""
        self._serve(accepted, Destination(name, dialed=dialed))

    def _serve(self, accepted: AcceptedSocket, destination: Destination) -> None:
        name = destination.upstream
        port = destination.port
        if (upstream := self._upstreams.get(name)) is None:
            self._wait_for_upstream(accepted, destination)
            return
        self._used.add(name)
        if port and (selected := self._select_port(upstream, port)) != name:
            if selected is None:
                self.egress.block(accepted, name, port, UNDECLARED_PORT)
            else:
                self._serve(accepted, Destination(selected))
            return
        connection = upstream.new_connection()
        connection.dialed = destination.dialed or ""
        if type(connection) is HttpAppConnection:
            connection.dialed_port = port or 0
        TcpTransport(self._poller, connection).accepted(accepted.fd, accepted.address)

    def _wait_for_upstream(self, accepted: AcceptedSocket, destination: Destination) -> None:
        name = destination.upstream
        if self._waiting_count >= WAITING_MAX:
            self.egress.block(accepted, name, 0, NO_UPSTREAM)
            return
        waiting = self._waiting.setdefault(name, [])
        waiting.append(_Waiting(accepted, destination, asyncio.get_running_loop().time() + UPSTREAM_WAIT_S))
        if len(waiting) == 1:
            self.on_use((name,))

    def _select_port(self, upstream: Upstream, number: int) -> str | None:
        """Return the upstream for the port that a number selects; None if the service does not declare it."""
        name, spec = upstream.name, upstream.spec
        if spec is None or (port := (spec.ports or spec.target_ports).get(number)) is None:
            self._dialed_ports.new.add((name, number))
            return None if spec is not None and spec.ports else name
        return upstream_name(*parse_upstream_name(name), port) if port else name

    def resume(self) -> None:
        """Serve the connections whose upstreams have been created."""
        self._upstreams_changed.set()
        self._upstreams_changed.clear()
        for name in self._waiting.keys() & self._upstreams.keys():
            for waiting in self._waiting.pop(name):
                with suppress(OSError):  # the client is gone
                    self._serve(waiting.accepted, waiting.destination)

    def drain_former_routes(self) -> None:
        """Make the HTTP clients of a ClusterIP reconnect, if it now leads to another service or port."""
        current = set(self._config.destinations.by_endpoint.values())
        for name, upstream in self._upstreams.items():
            if CLUSTER_IP in name and name not in current:
                upstream.drain_http_connections()

    def tick(self, now: float, *, sweep: bool) -> None:
        """Time out waiting connections. If ``sweep`` is set, also report which upstreams are in use."""
        for name, waiting in list(self._waiting.items()):
            while waiting and waiting[0].deadline <= now:
                self.egress.block(waiting.pop(0).accepted, name, 0, NO_UPSTREAM)
            if not waiting:
                del self._waiting[name]
        self._dialed_ports.tick(time.time())
        used, self._used = self._used | self._waiting.keys(), set()
        if sweep:
            self.egress.count_silent()
            used.update(
                name
                for name, item in self._upstreams.items()
                if item.connections and item.spec and item.spec.on_demand
            )
        if used:
            self.on_use(used)

    def undeclared_ports(self) -> tuple[DialedPort, ...]:
        """Return the numbers that the app has recently dialed, and that their services do not declare."""
        config, now = self._config, time.time()
        names, service = self.egress.names.by_address, config.self.service if config.self else ""
        return (
            *self._dialed_ports.report(now, config.upstreams),
            *self._address_ports.report(now, config.destinations, names, service),
        )

    def close(self) -> None:
        """Close the connections that no upstream has. Idempotent."""
        self.egress.close()
        while self._waiting:
            for waiting in self._waiting.popitem()[1]:
                waiting.accepted.close()
