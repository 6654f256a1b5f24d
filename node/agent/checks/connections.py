"""TCP and TLS connections for health checks."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar

from node.agent.checks.resolving import Resolve, connect_first, family_of
from node.config.definitions.services_and_checks import CheckDefinition
from proxy.net.adoption import adopt_streams
from proxy.net.happy_eyeballs import open_socket
from proxy.net.os_errors import reason_of
from proxy.net.reachable import SocketFactory
from proxy.net.tls_client import tls_client_context, trust_pem
lazy from node.security.tls.pem_files import KeyPair

CLOSE_TIMEOUT_S = 0.1
"""How long to wait for the peer's TLS shutdown. Some peers keep the connection open, which is not a failure."""
SOCKET_FACTORY: ContextVar[SocketFactory] = ContextVar("SOCKET_FACTORY", default=socket.socket)
"""Creates the sockets of the current task's check. A sidecar sets it to reach into the app's network namespace."""
_CERTIFICATE_ADVICE = "only an agent's own checks present one, with enable_agent_tls_for_checks and cert_file"
_HANDSHAKE_ADVICE = (
    "The server may require a client certificate, or accept only what checks do not offer: TLS before 1.2, or old "
    "ciphers such as ECDHE-RSA-AES128-SHA"
)


class CheckTls:
    """The CAs that checks trust besides the system's, and the certificate that they present. Immutable."""

    def __init__(self, cas: bytes = b"", key_pair: KeyPair | None = None) -> None:
        self.cas = cas
        self.key_pair = key_pair
        self.anonymous: CheckTls = self if key_pair is None else CheckTls(cas)
        """The same without the certificate."""
        self._contexts: dict[tuple[bool, tuple[str, ...]], ssl.SSLContext] = {}

    def context(self, definition: CheckDefinition, *protocols: str) -> ssl.SSLContext:
        """Return a client context that offers these protocols; with TLSSkipVerify it accepts any certificate.

        Each is created only once, because loading the system's CAs blocks the event loop for tenths of a second.
        """
        key = definition.tls_skip_verify, protocols
        if key not in self._contexts:
            self._contexts[key] = self._new_context(*key)
        return self._contexts[key]

    async def attempt[T](self, connect: Callable[[CheckTls], Awaitable[T]]) -> T:
        """Call ``connect`` with this object, and with `anonymous` if the server may have rejected the certificate.

        A server for which client certificates are optional still rejects one from a CA that it does not know. It
        sends an alert, or just closes the connection. If both calls fail, the first error is raised.
        """
        try:
            return await connect(self)
        except ConnectionRefusedError, ssl.SSLCertVerificationError:
            raise
        except ConnectionError, ssl.SSLError:
            if self.key_pair is not None:
                with contextlib.suppress(OSError):
                    return await connect(self.anonymous)
            raise

    def _new_context(self, skip_verify: bool, protocols: tuple[str, ...]) -> ssl.SSLContext:
        if skip_verify:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        else:
            context = tls_client_context()
            if self.cas:
                trust_pem(context, self.cas)
        if self.key_pair is not None:
            self.key_pair.load_into(context)
        if protocols:
            context.set_alpn_protocols(protocols)
        return context


SYSTEM_TLS = CheckTls()
"""Trusts only the system's CAs, and presents no certificate."""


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
    try:
        reader, writer = await adopt_streams(sock, ssl=tls, server_hostname=name, limit=line_bytes_max)
    except OSError as error:
        if tls is not None and _is_rejected_handshake(error):
            raise ConnectionError(f"the TLS handshake failed: {reason_of(error)}. {_HANDSHAKE_ADVICE}") from error
        raise
    try:
        yield reader, writer
    except ssl.SSLError as error:
        if error.reason == "TLSV13_ALERT_CERTIFICATE_REQUIRED":  # TLS 1.3 reports it after the handshake
            raise ConnectionError(f"the server requires a client certificate: {_CERTIFICATE_ADVICE}") from error
        raise
    finally:
        if not writer.is_closing():  # a TLS transport that is closed twice cannot be aborted
            writer.close()
        with contextlib.suppress(OSError, ssl.SSLError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await writer.wait_closed()
        writer.transport.abort()


def _is_rejected_handshake(error: OSError) -> bool:
    """Whether the server ended a handshake without a specific reason, or because of the protocol's version."""
    if isinstance(error, ssl.SSLError):
        return str(error.reason).endswith(("HANDSHAKE_FAILURE", "PROTOCOL_VERSION", "UNSUPPORTED_PROTOCOL"))
    return isinstance(error, ConnectionResetError)
