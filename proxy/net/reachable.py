"""Checks whether a port accepts TCP connections, without the listening program seeing a connection.

The TCP handshake is abandoned before its last step. Servers that speak first treat a connection that closes without
any data as a client error: MariaDB and MySQL block the host after 100 of them (``max_connect_errors``), and others
log each one.
"""

import asyncio
import errno
import socket
import struct
from collections.abc import Callable, Sequence
from typing import Any

from proxy.net.happy_eyeballs import ATTEMPT_DELAY_S, connect_socket, interleave, race
from raftstate.backoff import Backoff
from raftstate.lookups import resolve

PROBE_TIMEOUT_S = 1.0
_NOBODY_LISTENS = (errno.ECONNREFUSED, errno.EHOSTUNREACH)
_LINGER_RESET = struct.pack("ii", 1, 0)

SocketFactory = Callable[[int, int], socket.socket]
"""Returns a new socket of an address family and type, possibly in another network namespace."""


async def probe_port(host: str, port: int, new_socket: SocketFactory = socket.socket) -> None:
    """Check that the port accepts connections. Raises OSError with the reason; has no timeout."""
    addresses = interleave(await resolve(host, port))
    if len(addresses) == 1:
        await probe_address(new_socket, *addresses[0])
    else:
        await race((probe_address(new_socket, *address) for address in addresses), ATTEMPT_DELAY_S, lambda _: None)


def start_polls() -> Backoff:
    """Return the pauses between the probes of a starting application. They add a tenth to its start, up to 0.5 s."""
    return Backoff(0.05, 0.5, factor=1.1, jitter=0.0)


async def accepts_connections(
    addresses: Sequence[tuple[str, int]], new_socket: SocketFactory = socket.socket
) -> bool | None:
    """Whether any of these hosts and ports passes :func:`probe_port` within `PROBE_TIMEOUT_S`.

    Returns None if that is not known. An overloaded server's kernel ignores new connections, and this process may
    have run out of descriptors.
    """

    async def accepts(host: str, port: int) -> bool | None:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await probe_port(host, port, new_socket)
        except OSError as error:
            return False if error.errno in _NOBODY_LISTENS else None
        except OverflowError:  # the port may not have been validated yet
            return False
        return True

    if len(addresses) == 1:
        return await accepts(*addresses[0])
    results = await asyncio.gather(*(accepts(*address) for address in addresses))
    return any(results) or (None if None in results else False)


async def probe_address(new_socket: SocketFactory, family: int, address: Any) -> None:
    """Like :func:`probe_port`, for one socket address."""
    with new_socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        # The kernel delays the acknowledgement that completes the handshake, and closing sends a reset in its place.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
        await connect_socket(sock, address)
