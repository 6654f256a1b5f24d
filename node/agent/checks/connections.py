"""TCP and TLS connections for health checks."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from contextvars import ContextVar
from functools import cache

from node.agent.checks.resolving import Resolve, connect_first, family_of
from node.config.definitions.services_and_checks import CheckDefinition
from proxy.net.adoption import adopt_streams
from proxy.net.happy_eyeballs import open_socket
from proxy.net.reachable import SocketFactory
from proxy.net.tls_client import tls_client_context

CLOSE_TIMEOUT_S = 0.1
"""How long to wait for the peer's TLS shutdown. Some peers keep the connection open, which is not a failure."""
SOCKET_FACTORY: ContextVar[SocketFactory] = ContextVar("SOCKET_FACTORY", default=socket.socket)
"""Creates the sockets of the current task's check. A sidecar sets it to reach into the app's network namespace."""


def tls_context(definition: CheckDefinition, *protocols: str) -> ssl.SSLContext:
    """Return a client context that offers these protocols; with TLSSkipVerify it accepts any certificate."""
    return _context(definition.tls_skip_verify, protocols)


@cache
def _context(skip_verify: bool, protocols: tuple[str, ...]) -> ssl.SSLContext:
    """Create a context only once: loading the system CAs blocks the event loop for tenths of a second."""
    if skip_verify:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context = tls_client_context()
    if protocols:
        context.set_alpn_protocols(protocols)
    return context


@contextlib.asynccontextmanager
async def open_connection(
    resolve: Resolve, host: str, port: int, tls: ssl.SSLContext | None, server_name: str, line_bytes_max: int = 65536
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a connection and close it afterwards, aborting it if the peer does not respond. Raises OSError.

    ``server_name`` is the name to verify in the certificate, if it differs from the host.
    """
    name = (server_name or host) if tls else None

    async def connect(ip: str) -> socket.socket:
        family = family_of(ip)
        return await open_socket(
            SOCKET_FACTORY.get()(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK), (family, (ip, port))
        )

    sock = await connect_first(resolve, host, connect, socket.socket.close)
    reader, writer = await adopt_streams(sock, ssl=tls, server_hostname=name, limit=line_bytes_max)
    try:
        yield reader, writer
    finally:
        if not writer.is_closing():  # a TLS transport that is closed twice cannot be aborted
            writer.close()
        with contextlib.suppress(OSError, ssl.SSLError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await writer.wait_closed()
        writer.transport.abort()
