"""Proofs that the peer of an established session holds a renewed certificate. Performs no I/O.

TLS 1.3 cannot replace a connection's certificates, so a session would end when their root is retired. A proof has the
sender's current chain, and its key's signature over both certificates of the session's handshake. A proxy signs only
for a certificate that it has presented itself, so a session opened with a forged one cannot borrow a proof.
"""

import hashlib
from functools import cached_property, lru_cache
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from proxy.errors import BadCertificate
from proxy.identity.peer import UNTRUSTED_ROOT, TrustBundle, identity_of
from raftstate.model.rows.certificates import Leaf
from raftstate.model.values.identity import Identity

CHAIN_LENGTH_MAX = 10
_CONTEXT = b"lictor-mux certificate renewal\0"
"""Distinguishes these signatures from any other that the key makes."""


class _Proof(msgspec.Struct, array_like=True):
    signature: bytes
    chain_der: Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1, max_length=CHAIN_LENGTH_MAX)]


def _signed_message(sender_der: bytes, receiver_der: bytes) -> bytes:
    return _CONTEXT + hashlib.sha256(sender_der).digest() + hashlib.sha256(receiver_der).digest()


class Prover:
    """Proves possession of one leaf certificate."""

    def __init__(self, leaf: Leaf) -> None:
        self._key_pem = leaf.private_key_pem
        certificates = x509.load_pem_x509_certificates(leaf.cert_pem.encode())
        self.chain_der = tuple(certificate.public_bytes(Encoding.DER) for certificate in certificates)

    @cached_property
    def _key(self) -> object:
        return load_pem_private_key(self._key_pem.encode(), None)

    def prove(self, sender_der: bytes, receiver_der: bytes) -> bytes:
        """Return the proof for a session whose handshake used these certificates; empty without an ECDSA key."""
        if not isinstance(self._key, ec.EllipticCurvePrivateKey):
            return b""
        signature = self._key.sign(_signed_message(sender_der, receiver_der), ec.ECDSA(SHA256()))
        return msgspec.msgpack.encode(_Proof(signature, self.chain_der))


@lru_cache(maxsize=256)  # every configuration change checks all sessions again
def _signing_chain(encoded: bytes, sender_der: bytes, receiver_der: bytes) -> tuple[bytes, ...]:
    """Return the chain whose key has signed a proof."""
    proof = msgspec.msgpack.decode(encoded, type=_Proof)
    key = x509.load_der_x509_certificate(proof.chain_der[0]).public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise UnsupportedAlgorithm("not an ECDSA key")
    key.verify(proof.signature, _signed_message(sender_der, receiver_der), ec.ECDSA(SHA256()))
    return proof.chain_der


def proven_identity(proof: bytes, sender_der: bytes, receiver_der: bytes, bundle: TrustBundle) -> Identity:
    """Return the identity in a proof for a session whose handshake used these certificates.

    Raises :class:`BadCertificate` unless it is that of the handshake, and its chain leads to a root in ``bundle``.
    """
    try:
        chain = _signing_chain(proof, sender_der, receiver_der)
        is_trusted = bundle.trusts_chain(chain)
        renewed = identity_of(chain[0])
    except Exception as error:  # OpenSSL has not vetted these certificates, and no error may interrupt a revocation
        raise BadCertificate("untrusted-certificate", UNTRUSTED_ROOT) from error
    original = msgspec.structs.replace(identity_of(sender_der), serial=renewed.serial)
    if not is_trusted or renewed != original:
        raise BadCertificate("untrusted-certificate", UNTRUSTED_ROOT)
    return renewed
