"""TLS by which an authority sees that a host is ours (RFC 8737), on a port that serves clients at the same time.

It asks for the protocol ``acme-tls/1``, and gets a certificate with the answer to its challenge. Which protocols a
client offers is read from its ClientHello: Python does not tell them by the time that the certificate is chosen.
"""

from __future__ import annotations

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
from raftstate.model.acme import AcmeChallenge

PROTOCOL: Final = "acme-tls/1"
ANSWER_OID: Final = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
LIFE: Final = timedelta(days=1)


def answer_extension(answer: str) -> bytes:
    """Return the value of the extension with a challenge's answer: its hash as an octet string (DER)."""
    return b"\x04\x20" + hashlib.sha256(answer.encode()).digest()


def challenge_certificate(host: str, answer: str) -> tuple[bytes, bytes]:
    """Return the certificate that answers a challenge, and its key, as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - LIFE)
        .not_valid_after(now + LIFE)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=True)
        .add_extension(x509.UnrecognizedExtension(ANSWER_OID, answer_extension(answer)), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return made.public_bytes(Encoding.PEM), pem


class ChallengeCertificates:
    """The certificates that answer the challenges of now. Each is made when it is first asked for."""

    def __init__(self, challenges: Iterable[AcmeChallenge]) -> None:
        self._answers = {one.host: one.answer for one in challenges}
        self._contexts: dict[str, ssl.SSLContext] = {}

    def __bool__(self) -> bool:
        return bool(self._answers)

    def context_of(self, host: str) -> ssl.SSLContext | None:
        """Return what answers for a host; None where there is no challenge."""
        if host not in self._answers:
            return None
        if (context := self._contexts.get(host)) is None:
            certificate, key = challenge_certificate(host, self._answers[host])
            context = self._contexts[host] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.set_alpn_protocols([PROTOCOL])
            with memory_file(key + certificate) as path:
                context.load_cert_chain(path)
        return context


class ClientHello:
    """The first message of a client's handshake, and the certificate that answers its challenge."""

    def __init__(self, certificates: ChallengeCertificates) -> None:
        self._certificates, self._data = certificates, b""

    def take(self, data: bytes) -> None:
        """Take what the client sends; its ClientHello may come in pieces."""
        if len(self._data) < HELLO_BYTES_MAX:
            self._data += data

    def context_of(self, host: str) -> ssl.SSLContext | None:
        """Return what answers the challenge that the client has come for; None for other clients."""
        return self._certificates.context_of(host) if PROTOCOL in alpn_offered(self._data) else None
