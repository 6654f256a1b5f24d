"""Receives queries on a UDP socket, and replies from the address that was asked (RFC 2181, section 4.1).

The event loop's transports cannot choose the source of a datagram. On a wildcard socket, the kernel would take it
from the route to the client, and a resolver discards such a reply.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import Any

QUERIES_PER_ITERATION = 32
DATAGRAM_BYTES_MAX = 65535
_PACKET_INFO_BYTES = socket.CMSG_SPACE(20)
"""Room for ``struct in6_pktinfo``, or the smaller ``in_pktinfo``."""
_ANY_INTERFACE = bytes(4)

Ancillary = list[tuple[int, int, bytes]]
Sender = tuple[Any, Ancillary]
"""A query's source address, and its packet information if the socket has a wildcard address."""


class UdpSocket:
    """Owns a socket, and passes each datagram to ``on_query``."""

    def __init__(self, sock: socket.socket, on_query: Callable[[UdpSocket, bytes, Sender], None]) -> None:
        self._socket = sock
        self._on_query = on_query
        asyncio.get_running_loop().add_reader(sock.fileno(), self._read)

    def _read(self) -> None:
        for _ in range(QUERIES_PER_ITERATION):
            try:
                data, received, _flags, address = self._socket.recvmsg(DATAGRAM_BYTES_MAX, _PACKET_INFO_BYTES)
            except OSError:
                return
            self._on_query(self, data, (address, received))

    def reply(self, data: bytes, sender: Sender) -> None:
        """Send a reply. If that fails, the client retries."""
        address, received = sender
        try:
            self._socket.sendmsg((data,), reply_source(*received[0]) if received else (), 0, address)
        except OSError:
            pass

    def stop_reading(self) -> None:
        """Leave new queries to the next process. Replies can still be sent."""
        if self._socket.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())

    def close(self) -> None:
        """Close the socket, after `stop_reading`."""
        self._socket.close()


def reply_source(level: int, kind: int, info: bytes) -> Ancillary:
    """Turn a query's packet information into its reply's. The routing table chooses the interface."""
    if level == socket.IPPROTO_IP:
        local = info[4:8]
        destination = info[8:]  # it differs for a broadcast
        # A query that arrived before the socket reported destinations has no local address.
        return [(level, kind, _ANY_INTERFACE + (local if any(local) else destination) + destination)]
    if info[0] == 0xFF:  # a multicast address cannot be a source
        return []
    is_link_local = info[0] == 0xFE and info[1] & 0xC0 == 0x80
    return [(level, kind, info if is_link_local else info[:16] + _ANY_INTERFACE)]
