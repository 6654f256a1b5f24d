"""Sockets for connections to the local app whose source is not loopback, so that remote callers do not look local.

Only the source changes. The destination stays on loopback, where no redirect rule or firewall applies.
"""

import errno
import socket
from time import monotonic

from proxy.net.listening import bound_addresses
from proxy.net.own_address import own_address
from raftstate.model.proxy.caller_address import FALLBACK_SOURCE
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.proxy.transparent import PLACEHOLDER_V4, PLACEHOLDER_V6
from raftstate.model.values.address import WILDCARD_ADDRESSES, is_loopback
lazy from proxy.net.namespace import NamespaceLink

CACHE_S = 1.0
_IP_FREEBIND = 15
_IP_BIND_ADDRESS_NO_PORT = 24


class RemoteSource:
    """Creates the sockets for one port of the app, under one configuration."""

    def __init__(self, me: SidecarSelf, port: int, namespace: NamespaceLink | None) -> None:
        self._me = me
        self._port = port
        self._namespace = namespace
        self._sources: dict[int, tuple[str, float]] = {}
        """By address family: the source address, and when it expires."""

    def tcp_socket(self, family: int) -> socket.SocketType:
        """See `proxy.net.tcp.SocketSource`. Raises OSError."""
        source = self._source(family)
        if self._namespace is not None:
            sock = self._namespace.tcp_socket(family)
        else:
            sock = socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        if source:
            try:
                _bind(sock, family, source)
            except OSError:
                sock.close()
                raise
        return sock

    def _source(self, family: int) -> str:
        """Return the address to bind; empty for an app that listens only on loopback, and may accept no other."""
        source, expires = self._sources.get(family, ("", 0.0))
        now = monotonic()
        if now < expires:
            return source
        listeners = self._listeners()
        is_local_only = listeners and all(map(is_loopback, listeners))
        source = "" if is_local_only else self._own_address(family)
        if listeners != []:  # an app that is starting must be found as soon as it listens
            self._sources[family] = source, now + CACHE_S
        return source

    def _listeners(self) -> list[str] | None:
        """Return the addresses that the app has bound; None if they are not known."""
        if self._namespace is not None:
            return self._namespace.bound_addresses(self._port)
        try:
            addresses = bound_addresses(self._port)
        except OSError:  # a sandbox may forbid netlink
            return None
        if self._port in self._own_ports():  # the listener at the host's address is the sidecar's
            return [item for item in addresses if item in WILDCARD_ADDRESSES or is_loopback(item)]
        return addresses

    def _own_ports(self) -> set[int]:
        return {self._me.plaintext_port, *(port.plaintext_port for port in self._me.ports)}

    def _own_address(self, family: int) -> str:
        if self._namespace is not None:
            return str(PLACEHOLDER_V4 if family == socket.AF_INET else PLACEHOLDER_V6)
        if address := own_address(family, self._me.public_address):
            return address
        if family == socket.AF_INET:
            return FALLBACK_SOURCE
        raise OSError(
            errno.EADDRNOTAVAIL,
            "this host has no IPv6 address to call the app from; set LocalServiceAddress to 127.0.0.1, or "
            "CallerAddress to loopback",
        )


def _bind(sock: socket.SocketType, family: int, source: str) -> None:
    # Leave the port to connect(), which can use each number once for each destination.
    sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
    if family == socket.AF_INET6:  # a namespace may have only a route for the address
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
    sock.bind((source, 0))
