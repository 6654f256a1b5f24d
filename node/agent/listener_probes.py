"""Connects to the listeners of a gateway on this host. Only addresses in the gateway's configuration are dialled.

A probe never sends a request, and performs a handshake only with the gateway itself, never with a backend.
"""

import asyncio
import os
import socket
import ssl
import struct
import time
from collections.abc import Mapping
from datetime import UTC, datetime

lazy from cryptography import x509

from proxy.matching.hostnames import Hostnames
from proxy.net.trusted_proxies import TrustedProxies
from raftstate.entries.certificate_status import certificate_covers
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import GatewayListener, ListenerTls, ProbeResult, SidecarUpstream
from raftstate.model.values.address import LOOPBACK, host_port, is_ip
from raftstate.model.values.wording import join_names
lazy from proxy.identity.ingress_tls import names_of

TIMEOUT_S = 2.0
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_CONNECTING = "the connection attempt"
_SETTINGS_FRAME = 4
_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, _SETTINGS_FRAME, 0, 0, 0, 0, 0))
"""Starts a connection without starting a request. The server responds with SETTINGS (RFC 9113, section 3.4)."""


async def probe_listener(listeners: Mapping[str, SidecarUpstream], name: str, host: str = "") -> ProbeResult:
    """Connect to one of a gateway's listeners and, with ``host``, perform a handshake as a client of that host.

    In the result, an empty cause means success, and the text then describes the handshake, if there was one.
    """
    spec = listeners[name]
    ip = {"": LOOPBACK, "0.0.0.0": LOOPBACK, "::": "::1"}.get(spec.bind_address, spec.bind_address)
    address = host_port(ip, spec.bind_port)
    stage = _CONNECTING
    if not is_ip(ip) or spec.listener is None:
        return ProbeResult(address=address)
    if host and spec.listener.tls is not None and (selected := _selected(listeners, spec.bind_port, host)) != name:
        selected_text = f"listener {selected}" if selected else "no listener"
        return ProbeResult("route", f"the SNI of a client for {host} selects {selected_text}", address)
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (ip, spec.bind_port))
                if not host or spec.protocol not in HTTP_PROTOCOLS:
                    return ProbeResult(address=address)
                stage = "the handshake"
                return ProbeResult(*await _handshake(sock, spec.listener, host), address)
    except TimeoutError:
        return ProbeResult("timeout", f"no response to {stage} within {TIMEOUT_S:g} s", address)
    except ssl.SSLError as error:
        return ProbeResult("tls", f"the TLS handshake failed: {error.reason or error}", address)
    except OSError as error:
        if isinstance(error, ConnectionResetError) and stage == _CONNECTING:
            return ProbeResult(address=address)  # a TCP listener without a route closes at once
        return ProbeResult("refused", os.strerror(error.errno) if error.errno else str(error), address)


def _selected(listeners: Mapping[str, SidecarUpstream], port: int, host: str) -> str:
    """Return the listener that a TLS client reaches on a port; empty if there is none."""
    names_by_hostname = {
        spec.listener.hostname: spec.name for spec in listeners.values() if spec.listener and spec.bind_port == port
    }
    if len(names_by_hostname) == 1:
        return next(iter(names_by_hostname.values()))
    hostname = Hostnames(names_by_hostname).match("" if is_ip(host) else host)
    return "" if hostname is None else names_by_hostname[hostname]


async def _handshake(sock: socket.socket, listener: GatewayListener, host: str) -> tuple[str, str]:
    """Return the cause of a failure, if any, and a description. Raises OSError."""
    loop = asyncio.get_running_loop()
    tls = listener.tls
    if listener.accept_proxy_protocol and sock.getsockname()[0] in TrustedProxies(listener.trusted_proxies):
        await loop.sock_sendall(sock, b"PROXY UNKNOWN\r\n")
    if tls is not None:
        return await _tls_handshake(sock, tls, host)
    await loop.sock_sendall(sock, _HTTP2_PREFACE)
    if (await _receive(sock))[3:4] != bytes((_SETTINGS_FRAME,)):
        return "protocol", "the response is not from a Lictor gateway"
    return "", "the gateway responds without TLS"


async def _tls_handshake(sock: socket.socket, tls: ListenerTls, host: str) -> tuple[str, str]:
    needs_certificate = tls.client_validation is not None and not tls.client_validation.allow_missing
    if needs_certificate and tls.max_version == "TLSv1_2":
        return "", "TLS is not tested: with TLS 1.2, the handshake needs a client certificate"
    # The clients' CAs are unknown, so the chain is not verified. Nothing is sent over this connection.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ciphers("ALL")
    loop = asyncio.get_running_loop()
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    try:
        session = context.wrap_bio(incoming, outgoing, server_hostname=host)
    except ValueError, TypeError:
        return "route", f"{host!r} is not a valid hostname"
    while True:
        try:
            session.do_handshake()
            break
        except ssl.SSLWantReadError:
            await loop.sock_sendall(sock, outgoing.read())
            incoming.write(await _receive(sock))
    if not needs_certificate:  # otherwise the gateway would log and count a rejected client
        await loop.sock_sendall(sock, outgoing.read())
    cause, text = _check_certificate(session.getpeercert(binary_form=True) or b"", host, time.time())
    suffix = "; clients need a certificate" if needs_certificate else ""
    return cause, text if cause else f"{session.version()}, {text}{suffix}"


async def _receive(sock: socket.socket) -> bytes:
    if data := await asyncio.get_running_loop().sock_recv(sock, 65536):
        return data
    raise ConnectionError("the connection was closed during the handshake")


def _check_certificate(der: bytes, host: str, now: float) -> tuple[str, str]:
    """Check a certificate as a client of ``host`` would. Return the cause of a failure, if any, and a description."""
    try:
        leaf = x509.load_der_x509_certificate(der)
        names = names_of(leaf)
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        return "certificate", f"it serves a certificate that cannot be parsed: {error}"
    description = (
        f"it serves a certificate for {join_names(sorted(names) or ['no host'])} (serial {leaf.serial_number:x})"
    )
    not_before = leaf.not_valid_before_utc
    not_after = leaf.not_valid_after_utc
    if not certificate_covers(names, host):
        return "certificate", f"{description}, which is not valid for {host}"
    if not not_before <= datetime.fromtimestamp(now, UTC) < not_after:
        return (
            "certificate",
            f"{description}, which is valid only from {not_before:%Y-%m-%d %H:%M} to {not_after:%Y-%m-%d %H:%M} UTC",
        )
    return "", description
