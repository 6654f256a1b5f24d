"""The socket of the mesh listener, which follows the address in the proxy's registration."""

import asyncio
import errno
import logging
import socket

from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.sockets import bind
from proxy.net.acceptor import Acceptor, OnAccept
from proxy.net.poller import Poller
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.address import host_port, is_ip

log = logging.getLogger("lictor.proxy")

PREVIOUS_PORT_S = 5.0
"""How long the old port keeps accepting after a move, so that callers have time to learn the new port."""


def _is_foreign(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


class MeshPort:
    """A listening socket that can move without dropping established connections."""

    def __init__(self, sock: socket.socket, poller: Poller, sockets: SocketStore, *, shared: bool) -> None:
        """``shared``: other worker processes listen on the same port, so it cannot move."""
        self.error = ""
        """Why the port is not at the registered address; empty if it is."""
        self._poller, self._sockets, self._shared = poller, sockets, shared
        self._sock = sock
        self._acceptor: Acceptor | None = None
        self._listener: OnAccept | None = None
        self._previous: Acceptor | None = None
        self._registered: tuple[str, int] | None = None
        self._host_address = ""
        """The registered address, if the host has had it. One behind NAT never is the host's."""
        self._closed = False

    def address_error(self) -> str:
        """Return why callers cannot reach the port at the registered address, as far as this host can tell."""
        if self._host_address and _is_foreign(self._host_address):
            return f"its host no longer has the registered address {self._host_address}"
        return self.error

    def assign(self, listener: OnAccept) -> None:
        """Pass connections to ``listener``. Call once, before :meth:`start`."""
        self._listener = listener
        self._acceptor = Acceptor(self._poller, self._sock, listener)

    def start(self) -> None:
        """Start or resume accepting. Idempotent."""
        if self._acceptor is not None:
            self._acceptor.start()

    def pause(self) -> None:
        """Leave new connections in the kernel's backlog until :meth:`start`."""
        if self._acceptor is not None:
            self._acceptor.stop()

    def update_address(self, me: SidecarSelf) -> None:
        """Move the socket if the registered address has changed."""
        if self._closed or not me.listen_address:
            return
        if (host := me.public_address) != self._host_address:
            self._host_address = host if is_ip(host) and not _is_foreign(host) else ""
        address = me.listen_address, me.bind_port
        before, self._registered = self._registered, address
        if before in (None, address):  # the first registration names the bound address, perhaps spelled differently
            return
        self.error = ""
        try:
            if self._shared:
                raise PortUnavailable("workers cannot change their address: reload the sidecar")
            self._move(*address)
        except PortUnavailable as error:
            self.error = f"cannot listen on the registered address {host_port(*address)}: {error}"
            log.warning("%s", self.error)

    def _move(self, host: str, port: int) -> None:
        """Listen on another address. On failure, keep the current address and raise :class:`PortUnavailable`."""
        current = self._acceptor
        assert current is not None
        address = current.address
        if address[1] != port:
            self._listen_on(bind(host, port))
            if self._previous is not None:
                self._previous.close()
            self._previous = current
            asyncio.get_running_loop().call_later(PREVIOUS_PORT_S, current.close)
            return
        current.close()  # the same port cannot be bound on another address while this socket is open
        try:
            self._listen_on(bind(host, port))
        except PortUnavailable:
            self._listen_on(bind(*address))
            raise

    def _listen_on(self, sock: socket.socket) -> None:
        assert self._listener is not None
        self._sock = sock
        self._sockets.keep("public", {"": sock})
        self.assign(self._listener)
        self.start()

    def close(self) -> None:
        """Close the sockets. Idempotent."""
        self._closed = True
        for acceptor in (self._acceptor, self._previous):
            if acceptor is not None:
                acceptor.close()
