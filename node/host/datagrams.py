"""Connected UDP sockets."""

from __future__ import annotations

import asyncio
import socket


async def connect_udp(host: str, port: int) -> socket.socket:
    """Return a socket that sends to and receives from a single address. Raises OSError."""
    infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    family, kind, protocol, _, address = infos[0]
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setblocking(False)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock
