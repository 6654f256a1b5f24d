"""Fingerprints of public keys. They identify a key across renewals of its certificate."""

import hashlib
from collections.abc import Iterator
from contextlib import suppress

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from raftstate.model.values import pem


def certificate_fingerprints(text: str) -> Iterator[str]:
    """Yield the fingerprint of each readable certificate in a PEM text."""
    for block in pem.blocks(text):
        with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            yield _fingerprint(x509.load_pem_x509_certificate(block.text.encode()).public_key())


def private_key_fingerprints(text: str) -> Iterator[str]:
    """Yield the fingerprint of each readable private key in a PEM text."""
    for block in pem.blocks(text):
        with suppress(ValueError, TypeError, UnsupportedAlgorithm):
            # Skip key validation: it is slow, and the key is not used for signing here.
            key = load_pem_private_key(block.text.encode(), None, unsafe_skip_rsa_key_validation=True)
            yield _fingerprint(key.public_key())


def _fingerprint(key: PublicKeyTypes) -> str:
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()
