"""Trials of services outside of the mesh: which certificate they show, and what is wrong with it."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from typing import Any

from proxy.clusters.external.tls import names_shown, peeking_context
from proxy.net.poller import Poller
from proxy.net.protocol import TransportProtocol
from proxy.net.tcp import Address
from proxy.net.tls import TlsTransport

ALERT_S = 0.5
"""How long a trial waits for a server that ends the connection, as it has not got the certificate that it wants."""
LOOK_S = 1.0
"""How long a look at a certificate that was refused may take."""


async def shake_hands(
    poller: Poller, addresses: list[Address], context: ssl.SSLContext, name: str
) -> Mapping[str, Any] | None:
    """Return the certificate that is shown; None if the server ends the connection after the handshake, as one may in
    TLS 1.3 that wants a client certificate. Raises OSError.
    """
    silent = _Silent()
    transport = TlsTransport(poller, silent, context, server=False, server_name=name)
    transport.connect(addresses)
    await transport.handshake()
    shown: Mapping[str, Any] = transport.get_extra_info("ssl_object").getpeercert()
    try:
        async with asyncio.timeout(ALERT_S):
            await silent.ended
    except TimeoutError:
        return shown  # it waits for us to speak, as most do
    finally:
        transport.abort()
    return None


async def shown_at(poller: Poller, addresses: list[Address], name: str) -> str:
    """Return in words what is in a certificate that was refused."""
    transport = TlsTransport(poller, _Silent(), peeking_context(), server=False, server_name=name)
    transport.connect(addresses)
    try:
        async with asyncio.timeout(LOOK_S):
            await transport.handshake()
    except (OSError, TimeoutError):
        return "it is shown no more"
    der = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    transport.abort()
    return names_shown(der) if der else "it shows none"


class _Silent(TransportProtocol):
    """A connection that sends nothing."""

    def __init__(self) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once the other side has ended it; an error is why."""

    def eof_received(self) -> bool:
        if not self.ended.done():
            self.ended.set_result(None)
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        if self.ended.done():
            return
        if isinstance(exc, ssl.SSLError):
            self.ended.set_exception(exc)
            self.ended.exception()  # perhaps nobody waits for it
        else:
            self.ended.set_result(None)
