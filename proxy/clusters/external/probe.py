"""Diagnostics for external services: whether they can be reached, and what is wrong if not."""

import asyncio
import ssl
from collections.abc import Mapping, Sequence
from typing import override

from proxy.clusters.external.host import Host
from proxy.clusters.external.origination import TlsOrigination
from proxy.clusters.external.tls import describe_certificate, explain_failure, names_and_expiry, unverified_context
from proxy.net.poller import Poller
from proxy.net.protocol import TransportProtocol
from proxy.net.tls import TlsTransport
from raftstate.model.values.address import host_port

ALERT_TIMEOUT_S = 0.5
"""How long a probe waits for the server to reject it after the handshake."""
INSPECT_TIMEOUT_S = 1.0
"""How long fetching a rejected certificate may take."""
UNKNOWN_HOST_STATUSES = frozenset((400, 404, 421))
"""Statuses that servers return for a ``Host`` that they do not serve."""


async def probe_host(
    host: Host, tls: TlsOrigination | None, poller: Poller, dns_wait_s: float
) -> tuple[tuple[str, ...], float] | None:
    """Return the names and expiry of the host's certificate; None without TLS. Raises OSError with the reason."""
    name = tls.server_name(host.host) if tls is not None else ""
    try:
        await host.refresh(dns_wait_s)
        if tls is not None:
            return await _probe_tls(host, tls, poller)
        await host.probe()
    except OSError as error:
        reason = explain_failure(error, name, tls.settings if tls is not None else None)
        if isinstance(error, ssl.SSLCertVerificationError):
            reason += f" ({await _describe_rejected(host, name, poller)})"
        raise OSError(f"{host_port(host.host, host.port)}: {reason}") from None
    return None


async def _probe_tls(host: Host, tls: TlsOrigination, poller: Poller) -> tuple[tuple[str, ...], float]:
    """Complete a handshake and wait briefly, because a TLS 1.3 server rejects a missing client certificate only after
    the handshake.
    """
    protocol = _ProbeProtocol()
    transport = await _handshake(host, protocol, await tls.context(), tls.server_name(host.host), poller)
    certificate = transport.get_extra_info("ssl_object").getpeercert()
    try:
        async with asyncio.timeout(ALERT_TIMEOUT_S):
            await protocol.ended
    except TimeoutError:
        return names_and_expiry(certificate)
    finally:
        transport.abort()
    hint = (
        "see its log" if tls.settings.cert_file else "it may require a client certificate: set CertFile and KeyFile"
    )
    raise OSError(f"it closes the connection after the handshake; {hint}")


async def _describe_rejected(host: Host, name: str, poller: Poller) -> str:
    """Fetch a certificate that failed verification, and describe it."""
    try:
        async with asyncio.timeout(INSPECT_TIMEOUT_S):
            transport = await _handshake(host, _ProbeProtocol(), unverified_context(), name, poller)
    except OSError:
        return "the certificate could not be fetched again"
    der = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
    transport.abort()
    return describe_certificate(der) if der else "it presents no certificate"


async def _handshake(
    host: Host, protocol: TransportProtocol, context: ssl.SSLContext, name: str, poller: Poller
) -> TlsTransport:
    transport = TlsTransport(poller, protocol, context, server=False, server_name=name)
    sock, address = await host.connect()
    transport.accepted(sock.detach(), address[1])
    await transport.handshake()
    return transport


def diagnose_responses(responses: Mapping[tuple[str, int, str], int], hosts: Sequence[str], *, tls: bool) -> str:
    """Return a hint if all responses suggest that the server expects TLS, or does not serve the rewritten ``hosts``.

    ``responses`` has the counts by method, status and origin.
    """
    statuses = {status for _, status, origin in responses if origin == "app"}
    has_invalid = any(origin == "app-down" and status != 503 for _, status, origin in responses)
    if not tls and not statuses and has_invalid:
        return "sends no valid response to plain HTTP: if it expects TLS, set SNI for it in the gateway's entry"
    if not hosts or not statuses or not statuses <= UNKNOWN_HOST_STATUSES:
        return ""
    return (
        f"responds with {', '.join(map(str, sorted(statuses)))} to every request with the Host {' or '.join(hosts)}:"
        " set DisableAutoHostRewrite to keep the caller's Host"
    )


class _ProbeProtocol(TransportProtocol):
    """A connection that sends nothing."""

    def __init__(self) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the server has closed the connection, with the TLS error if there is one."""

    @override
    def eof_received(self) -> bool:
        if not self.ended.done():
            self.ended.set_result(None)
        return False

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self.ended.done():
            return
        if isinstance(exc, ssl.SSLError):
            self.ended.set_exception(exc)
            self.ended.exception()  # marks it as retrieved, since nobody may be waiting
        else:
            self.ended.set_result(None)
