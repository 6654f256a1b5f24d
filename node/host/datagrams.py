"""Connected UDP sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable


async def connect_udp(
    host: str, port: int, new_socket: Callable[[int, int], socket.socket] = socket.socket
) -> socket.socket:
    """Return a socket that sends to and receives from a single address. Raises OSError."""
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, kind, _, _, address = infos[0]
    sock = new_socket(family, kind)
    try:
        sock.setblocking(False)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock
