"""Self-check: verifies that gateways serve the challenges before the CA tries, because CAs rate-limit failures."""

import asyncio
import ssl
from collections.abc import Iterable

from cryptography import x509

from proxy.identity.challenge_tls import ACME_IDENTIFIER_OID, PROTOCOL, acme_identifier
from raftstate.entries.kinds.acme_certificate import HTTP_01, HTTP_PORT, HTTPS_PORT
from raftstate.lookups import ip_of, resolve
from raftstate.model.rows.acme import AcmeChallenge, challenge_path
from raftstate.model.values.address import host_port
from raftstate.model.values.internal_address import internal_address_kind

CONNECT_TIMEOUT_S = 3.0
RESPONSE_BYTES_MAX = 8192


async def resolve_host(host: str) -> list[str] | None:
    """Resolve a host on this server. Return None if DNS has no address for it.

    Internal addresses are omitted: a server's own name may resolve to one, but no CA connects there.
    """
    try:
        addresses = await resolve(host)
    except OSError:
        return None
    return [ip for ip in dict.fromkeys(map(ip_of, addresses)) if not internal_address_kind(ip)]


async def challenge_problems(challenges: Iterable[AcmeChallenge], kind: str) -> str:
    """Return why the CA would fail to validate the challenges, as seen from this server; empty if it would not."""
    problems = await asyncio.gather(*(_challenge_problem(challenge, kind) for challenge in challenges))
    return "; ".join(filter(None, problems))


async def _challenge_problem(challenge: AcmeChallenge, kind: str) -> str:
    addresses = await resolve_host(challenge.host)
    if addresses is None:
        return f"{challenge.host} has no address in DNS"
    probe, port = (_probe_http, HTTP_PORT) if kind == HTTP_01 else (_probe_tls, HTTPS_PORT)
    unreachable = []
    for address in addresses:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                is_served = await probe(address, challenge)
        except ssl.SSLError:
            is_served = False
        except OSError, TimeoutError, EOFError:
            unreachable.append(host_port(address, port))
            continue
        if not is_served:
            return f"{challenge.host} resolves to {host_port(address, port)}, which is not a gateway of this cluster"
    if unreachable and len(unreachable) == len(addresses):
        return f"no response from {challenge.host} at {' or '.join(unreachable)}"
    return ""


async def _probe_http(address: str, challenge: AcmeChallenge) -> bool:
    reader, writer = await asyncio.open_connection(address, HTTP_PORT)
    try:
        head = b"GET %s HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n"
        writer.write(head % (challenge_path(challenge.token), challenge.host.encode()))
        data = b""
        while len(data) < RESPONSE_BYTES_MAX and (chunk := await reader.read(RESPONSE_BYTES_MAX)):
            data += chunk
        return data.rstrip().endswith(challenge.key_authorization.encode())
    finally:
        writer.close()


async def _probe_tls(address: str, challenge: AcmeChallenge) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # only the challenge extension matters
    context.set_alpn_protocols([PROTOCOL])
    _, writer = await asyncio.open_connection(address, HTTPS_PORT, ssl=context, server_hostname=challenge.host)
    try:
        certificate = x509.load_der_x509_certificate(
            writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        )
        value = certificate.extensions.get_extension_for_oid(ACME_IDENTIFIER_OID).value
        return isinstance(value, x509.UnrecognizedExtension) and value.value == acme_identifier(
            challenge.key_authorization
        )
    except x509.ExtensionNotFound:
        return False
    finally:
        writer.close()
