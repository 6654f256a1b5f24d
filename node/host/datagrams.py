"""Connected UDP sockets."""

import socket
from collections.abc import Callable

from raftstate.lookups import resolve


async def connect_udp(
    host: str, port: int, new_socket: Callable[[int, int], socket.socket] = socket.socket
) -> socket.socket:
    """Return a socket that sends to and receives from a single address. Raises OSError."""
    family, address = (await resolve(host, port))[0]
    sock = new_socket(family, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock
