"""Checks that a gateway can serve a certificate, or load a CA bundle, before either is stored."""

import ssl
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from node.security.tls.pem_files import KeyPair
from proxy.net.tls_client import context_without_cas, trust_pem
from raftstate.model.values import pem

_UNREADABLE = (ValueError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension)
_REASONS = {
    "EE_KEY_TOO_SMALL": "its key is too weak: use RSA with at least 2048 bits, or ECDSA with P-256 or P-384",
    "CA_KEY_TOO_SMALL": "the key of a CA in its chain is too weak",
    "CA_MD_TOO_WEAK": "it or a CA in its chain is signed with a weak hash, such as SHA-1",
}


def key_problem(certificate: str, key: str) -> str:
    """Return why a gateway cannot serve a certificate chain with a key, or ""."""
    chain = pem.certificates(certificate)
    key = pem.private_keys(key)
    if not chain or pem.is_truncated(certificate):
        return "Certificate cannot be read: a PEM block is incomplete"
    try:
        leaf = x509.load_pem_x509_certificates(chain.encode())[0]
        public = leaf.public_key()
        _ = leaf.extensions  # both are parsed on first use
    except _UNREADABLE as error:
        return f"Certificate cannot be read: {error}"
    try:
        # Validating an RSA key takes up to a second; the handshake below shows that the key works.
        private = load_pem_private_key(key.encode(), None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        return "PrivateKey has a passphrase: provide the key without one"
    except _UNREADABLE:
        return "PrivateKey cannot be read: it is not a complete private key in PEM format"
    if private.public_key() != public:
        return "PrivateKey is not the key of Certificate, whose first certificate must be the site's own"
    reason = _tls_problem(KeyPair(chain.encode(), key.encode()))
    return f"Certificate cannot be served: {reason}" if reason else ""


def ca_problem(bundle: str) -> str:
    """Return why a bundle of CA certificates cannot be loaded, or ""."""
    try:
        trust_pem(context_without_cas(), bundle)
    except ValueError as error:
        return str(error)
    return ""


def _tls_problem(pair: KeyPair) -> str:
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        pair.load_into(server)
    except ssl.SSLError as error:
        return _REASONS.get(error.reason) or (error.reason or "a PEM block is damaged").lower().replace("_", " ")
    try:
        _handshake(server)
    except ssl.SSLError as error:
        if error.reason == "EXCESSIVE_MESSAGE_SIZE":
            return (
                "its chain is larger than the 100 KiB that TLS clients accept: include only its own intermediate CAs"
            )
        return "TLS clients do not support its type of key: use RSA, or ECDSA with P-256 or P-384"
    return ""


def _handshake(server: ssl.SSLContext) -> None:
    """Run a handshake in memory until the client has accepted the server's signature. Raises SSLError."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    connecting = client.wrap_bio(to_client, to_server)
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (connecting, accepting, connecting, accepting):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
