"""The ports of local and ingress listeners, kept in sync with the configuration."""

import logging
import socket
from collections.abc import Sequence

from proxy.config.listeners import Ipv6SocketSpec, ListenerSpec, LocalListenerSpec, ipv6_socket_name
from proxy.errors import PortUnavailable
from proxy.listeners.port import Port
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.sockets import FIRST_UPSTREAM_PORT, bind_ipv6_only
from proxy.net.poller import Poller
from raftstate.model.values.address import LOOPBACK, is_loopback

log = logging.getLogger("lictor.proxy")


class ListenerPorts:
    """Opens, reuses and closes listening sockets. The sidecar or gateway assigns a listener to each."""

    def __init__(
        self, sockets: SocketStore, poller: Poller, *, shared: bool, standby_ports: frozenset[int] = frozenset()
    ) -> None:
        """``shared``: other worker processes listen on the same ports."""
        self.by_name: dict[str, Port] = {}
        self.errors: list[str] = []
        """Errors from binding the listeners' ports."""
        self.unbound: dict[str, str] = {}
        """The same errors, keyed by listener name."""
        self._sockets, self._poller, self._shared = sockets, poller, shared
        self._standby_ports = standby_ports
        self.standby: list[ListenerSpec] = []
        """The listeners that wait for a standby port; see `proxy.listeners.standby`."""
        self._closed = False
        self._ipv4_only: set[int] = set()
        """The ports whose lack of IPv6 has been logged."""

    def bind(self, name: str, host: str, port: int) -> None:
        """Open a port; 0 selects the first free one. Raises :class:`PortUnavailable`."""
        if name in self.by_name:
            raise PortUnavailable(f"upstream {name} is specified twice")
        sock = self._sockets.bind("upstream", name, host or LOOPBACK, port, FIRST_UPSTREAM_PORT, shared=self._shared)
        self.adopt(name, sock)
        self._store_sockets()

    def adopt(self, name: str, sock: socket.socket) -> None:
        """Add a socket that is already listening."""
        self.by_name[name] = Port(sock, self._poller)

    def numbers(self) -> dict[str, int]:
        """Return the port number of each listener."""
        return {name: port.address[1] for name, port in self.by_name.items()}

    def serve(self) -> None:
        """Start accepting on all ports. Idempotent."""
        for port in self.by_name.values():
            port.serve()

    def update(self, specs: Sequence[ListenerSpec]) -> None:
        """Ensure that each spec has a port. A socket at the right address is reused, even from another listener."""
        if self._closed:
            return
        unused = self._release({spec.name: spec for spec in specs})
        for spec in specs:
            if spec.name not in self.by_name and (port := unused.pop((spec.host, spec.port), None)) is not None:
                self.by_name[spec.name] = port
        for port in unused.values():
            port.close()
        self.errors, self.unbound = [], {}
        self.standby = []
        for spec in specs:
            if spec.name in self.by_name:
                continue
            if isinstance(spec, Ipv6SocketSpec):
                self._open_ipv6(spec)
            else:
                self._open(spec)
        self._store_sockets()

    def _release(self, specs: dict[str, ListenerSpec]) -> dict[tuple[str, int], Port]:
        """Remove the ports whose listener is gone or has moved, and return them by address."""
        released = {}
        for name, port in list(self.by_name.items()):
            spec, address = specs.get(name), port.address
            if spec is None or (spec.host, spec.port or address[1]) != address:
                released[address] = self.by_name.pop(name)
        return released

    def _open(self, spec: ListenerSpec) -> None:
        """Open a port for a listener that was added after startup, or record why that fails."""
        try:
            if self._shared and not spec.port:
                raise PortUnavailable(
                    "it was added without a port, and workers cannot agree on one: set a port, or reload the sidecar"
                )
            if isinstance(spec, LocalListenerSpec) and not is_loopback(spec.host):
                raise PortUnavailable(f"{spec.host} is not a loopback address, so other hosts could call as the app")
            self.bind(spec.name, spec.host, spec.port)
        except PortUnavailable as error:
            if spec.port in self._standby_ports:
                self.standby.append(spec)
                return
            kind = "upstream" if isinstance(spec, LocalListenerSpec) else "listener"
            self.errors.append(f"{kind} {spec.name} is not served: {error}")
            self.unbound[spec.name] = str(error)
            log.warning("%s", self.errors[-1])

    def take_over(self) -> list[str]:
        """Open the standby ports that have become free, and return their listeners' names."""
        waiting = self.standby
        self.standby = []
        for spec in waiting:
            self._open(spec)
        return [spec.name for spec in waiting if spec.name in self.by_name]

    def _open_ipv6(self, spec: Ipv6SocketSpec) -> None:
        """Open a port's IPv6 socket if possible. A failure is not an error: IPv4 clients are still served."""
        try:
            inherited = self._sockets.take_inherited("upstream", spec.name, spec.host, spec.port)
            self.adopt(spec.name, inherited or bind_ipv6_only(spec.port, shared=self._shared))
        except OSError as error:
            serves_ipv4 = spec.name not in map(ipv6_socket_name, self.unbound)
            if serves_ipv4 and spec.port not in self._ipv4_only:
                self._ipv4_only.add(spec.port)
                log.warning("port %d serves IPv4 only: cannot listen on [::]: %s", spec.port, error.strerror)

    def _store_sockets(self) -> None:
        self._sockets.keep("upstream", {name: port.sock for name, port in self.by_name.items()})

    def close(self) -> None:
        """Close all ports and open no more. Idempotent."""
        self._closed = True
        self.standby = []
        for port in self.by_name.values():
            port.close()
        self.by_name.clear()
