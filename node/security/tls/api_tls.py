"""The TLS of a listener whose certificate and client CAs change while it runs."""

import asyncio
import base64
import hashlib
import logging
import socket
import ssl
from collections.abc import Callable, Iterable
from dataclasses import replace

from node.security.tls.expiry import subject_and_key
from node.security.tls.https import TlsSettings
from node.security.tls.pem_files import KeyPair
from raftstate.model.values import pem

log = logging.getLogger("lictor.certificates")

CHAINS_MAX = 1024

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
        self._chains: dict[bytes, set[bytes]] = {}
        """The chains of recent clients, by the digest of their certificate. A resumed session has only that."""

    async def accept(
        self, create_protocol: Callable[[], asyncio.BaseProtocol], sock: socket.socket, timeout_s: float | None
    ) -> None:
        """Serve a new connection. Raises OSError if its handshake fails."""
        settings = self._settings
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            create_protocol, sock, ssl=self._context, ssl_handshake_timeout=timeout_s
        )
        if settings.client_cas:
            self._remember_chain(transport)
        if settings is not self._settings:  # the handshake has outlasted a change
            self._close_untrusted([transport], settings.client_cas)

    def present(self, pair: KeyPair) -> None:
        """Use a renewed certificate for new connections. Raises SSLError."""
        self.change(replace(self._settings, pair=pair))

    def change(self, settings: TlsSettings) -> None:
        """Use other settings, and close the connections of clients whose CA they lack. Raises SSLError."""
        before = self._settings
        if settings.pair is None or _chain_of(settings.pair) == _chain_of(before.pair):
            settings = replace(settings, pair=before.pair)
        if settings == before:
            return
        self._context = settings.context()
        self._settings = settings
        self._close_untrusted(self._connections(), before.client_cas)

    @property
    def settings(self) -> TlsSettings:
        """Those that new connections get."""
        return self._settings

    def _remember_chain(self, transport: asyncio.Transport) -> None:
        tls = _tls_of(transport)
        if tls is not None and (chain := tls.get_verified_chain()):
            self._chains.setdefault(_digest(chain[0]), set()).update(map(_identity, chain))
            if len(self._chains) > CHAINS_MAX:
                del self._chains[next(iter(self._chains))]

    def _close_untrusted(self, connections: Iterable[asyncio.Transport | None], former_cas: bytes) -> None:
        removed = _identities(former_cas) - _identities(self._settings.client_cas)
        if not removed:
            return
        untrusted = [item for item in connections if item is not None and self._may_depend_on(removed, item)]
        for transport in untrusted:
            transport.abort()
        if untrusted:
            log.warning("a client CA was removed: closed %d connections that may depend on it", len(untrusted))

    def _may_depend_on(self, cas: set[bytes], transport: asyncio.Transport) -> bool:
        if (tls := _tls_of(transport)) is None:
            return False
        chain = set(map(_identity, tls.get_verified_chain()))
        chain = chain or self._chains.get(_digest(tls.getpeercert(binary_form=True) or b""), cas)
        return not chain.isdisjoint(cas)


def _chain_of(pair: KeyPair | None) -> str:
    """Return what clients see of a pair. A renewed one is saved as one file, so it differs when it is read again."""
    return pem.certificates(pair.certificate) if pair is not None else ""


def _tls_of(transport: asyncio.Transport) -> ssl.SSLObject | None:
    tls: ssl.SSLObject | None = None if transport.is_closing() else transport.get_extra_info("ssl_object")
    return tls


def _identities(bundle: bytes) -> set[bytes]:
    return {_identity(base64.b64decode(block.body)) for block in pem.blocks(bundle) if block.is_certificate}


def _identity(certificate: bytes) -> bytes:
    try:
        return _digest(subject_and_key(certificate))
    except ValueError, IndexError:  # OpenSSL also reads encodings other than DER
        return _digest(certificate)


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()
