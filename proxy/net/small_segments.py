"""Connections for a path that may drop large packets without notice, such as a tunnel with a wrong MTU."""

import socket

from proxy.net.happy_eyeballs import open_socket
from proxy.net.tcp import with_socket
from raftstate.lookups import Address

SMALL_SEGMENT_BYTES = 1220
"""Fits the smallest MTU that IPv6 allows, and so practically every tunnel."""


def small_segment_socket(family: int) -> socket.socket:
    """Return a new non-blocking socket. TCP announces the limit, so it applies in both directions."""
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SMALL_SEGMENT_BYTES)
    return sock


async def dial_with_small_segments(address: Address) -> socket.socket:
    """Like :func:`proxy.net.happy_eyeballs.dial`."""
    return await open_socket(small_segment_socket(address[0]), address)


def has_small_segments(fd: int) -> bool:
    """Whether the peer of a connection has asked for small segments."""
    size: int = with_socket(fd, lambda sock: sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
    return size <= SMALL_SEGMENT_BYTES
