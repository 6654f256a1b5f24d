"""Checks whether a port accepts TCP connections, without the listening program seeing a connection.

The TCP handshake is abandoned before its last step. Servers that speak first treat a connection that closes without
any data as a client error: MariaDB and MySQL block the host after 100 of them (``max_connect_errors``), and others
log each one.
"""

from __future__ import annotations

import asyncio
import errno
import os
import select
import socket
import struct
from collections.abc import Callable
from typing import Any

_LINGER_RESET = struct.pack("ii", 1, 0)

SocketFactory = Callable[[int, int], socket.socket]
"""Returns a new socket of an address family and type, possibly in another network namespace."""


async def probe_port(host: str, port: int, new_socket: SocketFactory = socket.socket) -> None:
    """Check that the port accepts connections. Raises OSError with the reason; has no timeout."""
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except ValueError as error:  # user input: empty or overlong labels, for example
        raise OSError(errno.EINVAL, f"{host[:300]!r} is not a valid hostname: {error}") from error
    failure: OSError | None = None
    for family, _, _, _, address in address_infos:
        try:
            await _connect(new_socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK), address)
        except OSError as error:
            failure = failure or error
        else:
            return
    raise failure or OSError(errno.EADDRNOTAVAIL, f"{host} resolves to no address")


async def _connect(sock: socket.socket, address: Any) -> None:
    with sock:
        # The kernel delays the acknowledgement that completes the handshake, and closing sends a reset in its place.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        await connect_socket(sock, address)


async def connect_socket(sock: socket.socket, address: Any) -> None:
    """Connect a non-blocking socket. Raises OSError with the system's error message; has no timeout."""
    code = sock.connect_ex(address)
    if code == errno.EINPROGRESS:
        # A local connection completes at once, so poll now: a busy event loop could take longer than the delayed ACK.
        poll = select.poll()
        poll.register(sock, select.POLLOUT)
        if not poll.poll(0):
            await _writable(sock)
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))


async def _writable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_writer(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_writer(sock.fileno())
