"""Gives a connected socket to the event loop, whose transport then owns the descriptor.

Use these functions instead of passing ``sock=`` to asyncio. If a connection fails while uvloop is setting up its
transport, uvloop closes the descriptor without detaching it from the socket object. That object would later close the
same number again, which by then belongs to another file.
"""

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


async def adopt_streams(sock: socket.socket, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Like ``asyncio.open_connection(sock=sock, **options)``."""
    with _detached_if_closed(sock):
        return await asyncio.open_connection(sock=sock, **options)


async def adopt_transport(sock: socket.socket, protocol: asyncio.Protocol, **options: Any) -> asyncio.Transport:
    """Like ``loop.create_connection(lambda: protocol, sock=sock, **options)``."""
    with _detached_if_closed(sock):
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: protocol, sock=sock, **options)
    return transport


@contextmanager
def _detached_if_closed(sock: socket.socket) -> Iterator[None]:
    descriptor = sock.fileno()
    original = os.fstat(descriptor)
    try:
        yield
    finally:
        if not _refers_to(descriptor, original):
            sock.detach()


def _refers_to(descriptor: int, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), file)
    except OSError:
        return False
