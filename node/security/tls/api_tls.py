"""The TLS of a listener whose certificate and client CAs change while it runs."""

import asyncio
import base64
import logging
import socket
import ssl
from collections.abc import Callable, Iterable
from dataclasses import replace

from node.security.tls.https import TlsSettings
from node.security.tls.pem_files import KeyPair
from raftstate.model.values import pem

log = logging.getLogger("lictor.certificates")

OpenConnections = Callable[[], Iterable[asyncio.Transport | None]]


class ApiTls:
    """Runs the handshakes of HTTPS or xDS.

    OpenSSL cannot remove a CA from a context, so each change makes a new one. That also ends the sessions which
    clients could resume without presenting their certificates again.
    """

    def __init__(self, settings: TlsSettings, connections: OpenConnections) -> None:
        """``connections`` returns the listener's open connections, and may include those without TLS."""
        self._settings = settings
        self._context = settings.context()
        self._connections = connections

    async def accept(
        self, create_protocol: Callable[[], asyncio.BaseProtocol], sock: socket.socket, timeout_s: float | None
    ) -> None:
        """Serve a new connection. Raises OSError if its handshake fails."""
        settings = self._settings
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            create_protocol, sock, ssl=self._context, ssl_handshake_timeout=timeout_s
        )
        if settings is not self._settings:  # the handshake has outlasted a change
            self._close_untrusted([transport], settings.client_cas)

    def present(self, pair: KeyPair) -> None:
        """Use a renewed certificate for new connections. Raises SSLError."""
        self.change(replace(self._settings, pair=pair))

    def change(self, settings: TlsSettings) -> None:
        """Use other settings, and close the connections of clients whose CA they lack. Raises SSLError."""
        before = self._settings
        settings = replace(settings, pair=settings.pair or before.pair)
        if settings == before:
            return
        self._context = settings.context()
        self._settings = settings
        self._close_untrusted(self._connections(), before.client_cas)

    @property
    def settings(self) -> TlsSettings:
        """Those that new connections get."""
        return self._settings

    def _close_untrusted(self, connections: Iterable[asyncio.Transport | None], former_cas: bytes) -> None:
        cas = _certificates(self._settings.client_cas)
        if _certificates(former_cas) <= cas:
            return
        untrusted = [item for item in connections if item is not None and _is_untrusted(item, cas)]
        for transport in untrusted:
            transport.abort()
        if untrusted:
            log.warning("a client CA was removed: closed %d connections that may depend on it", len(untrusted))


def _certificates(bundle: bytes) -> set[bytes]:
    """Return a bundle's certificates as DER."""
    return {base64.b64decode(block.body) for block in pem.blocks(bundle) if block.is_certificate}


def _is_untrusted(transport: asyncio.Transport, cas: set[bytes]) -> bool:
    """A resumed session does not tell its CA, so its client must connect again."""
    tls: ssl.SSLObject | None = None if transport.is_closing() else transport.get_extra_info("ssl_object")
    if tls is None:
        return False
    chain = tls.get_verified_chain()
    return not chain or chain[-1] not in cas
