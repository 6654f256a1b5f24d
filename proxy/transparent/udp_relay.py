"""Relays a UDP port of the app's loopback to the host's loopback, for ``-pass PORT/udp``."""

import asyncio
import socket
from contextlib import suppress
from typing import Any

CLIENTS_MAX = 256
"""Beyond this many source ports, the one that has been silent longest stops getting responses."""
DATAGRAM_BYTES_MAX = 65535
DATAGRAMS_PER_TURN = 64


class UdpRelay:
    """Sends the datagrams that arrive on a socket to the same address on the host, and returns the responses."""

    def __init__(self, inside: socket.socket) -> None:
        """Takes ownership of the non-blocking socket."""
        self._inside = inside
        self._address = inside.getsockname()
        self._clients: dict[Any, socket.socket] = {}
        """A socket on the host for each source address, least recently used first."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(inside, self._forward)

    def _forward(self) -> None:
        for _ in range(DATAGRAMS_PER_TURN):
            try:
                data, client = self._inside.recvfrom(DATAGRAM_BYTES_MAX)
            except OSError:
                return
            with suppress(OSError):  # UDP may lose datagrams
                outside = self._clients.pop(client) if client in self._clients else self._open(client)
                self._clients[client] = outside
                outside.send(data)

    def _open(self, client: Any) -> socket.socket:
        if len(self._clients) >= CLIENTS_MAX:
            self._close(self._clients.pop(next(iter(self._clients))))
        outside = socket.socket(self._inside.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            outside.connect(self._address)
        except OSError:
            outside.close()
            raise
        self._loop.add_reader(outside, self._respond, outside, client)
        return outside

    def _respond(self, outside: socket.socket, client: Any) -> None:
        with suppress(OSError):
            self._inside.sendto(outside.recv(DATAGRAM_BYTES_MAX), client)

    def _close(self, sock: socket.socket) -> None:
        self._loop.remove_reader(sock)
        sock.close()

    def close(self) -> None:
        """Close all sockets."""
        for sock in (self._inside, *self._clients.values()):
            self._close(sock)
        self._clients.clear()
