"""The keeper's side of :mod:`proxy.net.namespace`: creates sockets in its namespace for the sidecar's processes."""

import errno
import selectors
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from typing import Any

from proxy.listeners.intercepted import make_transparent
from proxy.net import namespace
from proxy.net.listening import bound_addresses
from proxy.net.tcp import KEEPALIVE
from proxy.transparent import inspection
from proxy.transparent.tproxy import INBOUND_MARK
from raftstate.model.values.address import is_loopback

BACKLOG = 4096
POLL_S = 0.1
ADDRESSES_MAX = 32


class SocketServer:
    """Serves the channels that arrive on the control socket."""

    def __init__(
        self, control: socket.socket, tproxy_ports: Collection[int], packet_sockets: Sequence[socket.socket]
    ) -> None:
        """``tproxy_ports``: the ports to which TPROXY rules deliver packets. See also `network.Intercepted`."""
        self._control = control
        self._tproxy_ports = tproxy_ports
        self._packet_sockets = packet_sockets
        self._selector = selectors.DefaultSelector()
        self._bound: dict[tuple[int, str, int, int], socket.socket] = {}

    def listen(self, kind: int, host: str, port: int, worker: int = -1) -> socket.socket:
        """Return the socket for an address, and bind it if it is new. Raises OSError."""
        key = kind, host, port, worker
        if key not in self._bound:
            self._bound[key] = _bind(kind, host, port, shared=worker >= 0, transparent=port in self._tproxy_ports)
        return self._bound[key]

    def serve(self, *, while_true: Callable[[], bool] | None = None, until_readable: int | None = None) -> None:
        """Serve until all of the sidecar's processes have exited, or one of the given conditions ends it."""
        self._selector.register(self._control, selectors.EVENT_READ)
        if until_readable is not None:
            self._selector.register(until_readable, selectors.EVENT_READ)
        while while_true is None or while_true():
            for key, _ in self._selector.select(None if while_true is None else POLL_S):
                if key.data is not None:
                    self._serve_request(key.data)
                elif key.fd == until_readable or not self._accept():
                    return

    def _accept(self) -> bool:
        """Accept a channel. Return False if the control socket is closed."""
        try:
            _, descriptors = namespace.receive(self._control)
        except ConnectionError:
            return False
        for descriptor in descriptors:
            channel = socket.socket(fileno=descriptor)
            channel.setblocking(False)
            self._selector.register(channel, selectors.EVENT_READ, channel)
            try:
                namespace.send(channel, [namespace.ATTACHED])
            except OSError:
                self._close(channel)
        return bool(descriptors)

    def _serve_request(self, channel: socket.socket) -> None:
        try:
            request, _ = namespace.receive(channel)
            if not request:
                self._close(channel)
                return
            with ExitStack() as cleanup:
                try:
                    if request[0] == namespace.ADDRESSES:
                        namespace.send(channel, [namespace.ADDRESSES, *self._addresses(request[1])])
                    elif request[0] == namespace.BOUND:
                        addresses = sorted(bound_addresses(request[1]), key=is_loopback)
                        namespace.send(channel, [namespace.BOUND, *addresses[:ADDRESSES_MAX]])
                    else:
                        namespace.send(channel, request, self._descriptors(request, cleanup))
                except OSError as error:
                    namespace.send(channel, [namespace.FAILED, error.errno])
        except OSError:
            self._close(channel)

    def _addresses(self, port: int) -> list[str]:
        """Only the complete rules let the sidecar connect to other addresses than loopback."""
        addresses = inspection.listening_addresses(port)
        return [address for address in addresses if self._packet_sockets or is_loopback(address)][:ADDRESSES_MAX]

    def _descriptors(self, request: list[Any], cleanup: ExitStack) -> list[int]:
        match request:
            case [namespace.SOCKETS, family, kind, count]:
                sockets: list[socket.SocketType] = []
                cleanup.callback(_close_all, sockets)
                sockets.extend(socket.SocketType(family, kind | socket.SOCK_NONBLOCK) for _ in range(count))
                for new in sockets if self._packet_sockets else ():
                    new.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, INBOUND_MARK)
                return [sock.fileno() for sock in sockets]
            case [namespace.PACKETS] if self._packet_sockets:
                return [sock.fileno() for sock in self._packet_sockets]
            case [namespace.LISTEN, kind, host, port, worker]:
                return [self.listen(kind, host, port, worker).fileno()]
            case [namespace.UNLISTEN, kind, host, port, worker]:
                if (sock := self._bound.pop((kind, host, port, worker), None)) is not None:
                    sock.close()
                return []
        raise OSError(errno.EOPNOTSUPP, "unknown request")

    def _close(self, channel: socket.socket) -> None:
        self._selector.unregister(channel)
        channel.close()


def _close_all(sockets: list[socket.SocketType]) -> None:
    for sock in sockets:
        sock.close()


def _bind(kind: int, host: str, port: int, *, shared: bool, transparent: bool) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    try:
        if transparent:
            make_transparent(sock)
        if shared:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if kind == socket.SOCK_STREAM:  # accepted sockets inherit these options
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in ((socket.TCP_NODELAY, 1), *KEEPALIVE):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
        sock.bind((host, port))
        if kind == socket.SOCK_STREAM:
            sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock
