"""The ACME TLS-ALPN-01 challenge (RFC 8737), served on a port that also serves ordinary clients.

The CA offers the protocol ``acme-tls/1``, and gets a certificate that contains the challenge response. The offered
protocols are parsed from the ClientHello, because Python does not expose them when the certificate is selected.
"""

import hashlib
import ssl
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from proxy.net.hello import HELLO_BYTES_MAX, alpn_offered
from proxy.net.memory_file import memory_file
from raftstate.model.rows.acme import AcmeChallenge

PROTOCOL: Final = "acme-tls/1"
ACME_IDENTIFIER_OID: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
VALIDITY: Final = timedelta(days=1)


def acme_identifier(key_authorization: str) -> bytes:
    """Return the value of the acmeIdentifier extension: the response's hash as a DER octet string."""
    return b"\x04\x20" + hashlib.sha256(key_authorization.encode()).digest()


def challenge_certificate(host: str, key_authorization: str) -> tuple[bytes, bytes]:
    """Return the certificate for a challenge, and its key, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - VALIDITY)
        .not_valid_after(now + VALIDITY)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=True)
        .add_extension(
            x509.UnrecognizedExtension(ACME_IDENTIFIER_OID, acme_identifier(key_authorization)), critical=True
        )
        .sign(key, hashes.SHA256())
    )
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM), pem


class ChallengeCertificates:
    """The certificates for pending challenges. Each is created on first use."""

    def __init__(self, challenges: Iterable[AcmeChallenge]) -> None:
        self._key_authorizations = {challenge.host: challenge.key_authorization for challenge in challenges}
        self._contexts: dict[str, ssl.SSLContext] = {}

    def __bool__(self) -> bool:
        return bool(self._key_authorizations)

    def __contains__(self, host: str) -> bool:
        return host in self._key_authorizations

    def context_of(self, host: str) -> ssl.SSLContext | None:
        """Return the TLS context for a host's challenge; None if it has no pending challenge."""
        if host not in self._key_authorizations:
            return None
        if (context := self._contexts.get(host)) is None:
            certificate, key = challenge_certificate(host, self._key_authorizations[host])
            context = self._contexts[host] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.set_alpn_protocols([PROTOCOL])
            with memory_file(key + certificate) as path:
                context.load_cert_chain(path)
        return context


class ClientHello:
    """Parses a client's ClientHello to select a challenge certificate."""

    def __init__(self, certificates: ChallengeCertificates) -> None:
        self._certificates, self._data = certificates, b""

    def feed(self, data: bytes) -> None:
        """Buffer data from the client; the ClientHello may arrive in pieces."""
        if len(self._data) < HELLO_BYTES_MAX:
            self._data += data

    def context_of(self, host: str) -> ssl.SSLContext | None:
        """Return the TLS context for the challenge that the client is validating; None for ordinary clients."""
        return self._certificates.context_of(host) if PROTOCOL in alpn_offered(self._data) else None
