"""The node CA of hosts that share a secret. Each host derives the same CA from it, so the CA is never sent."""

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from node.host.files import write_private, write_public
from node.host.paths import exists
from node.host.x509 import key_pem
from node.security.tls.certificates import (
    CA_NAME_PREFIX,
    certificate_pem,
    create_directory,
    issue_node_cert,
    self_signed,
)
from node.security.tls.contexts import TlsFiles

NOT_BEFORE, NOT_AFTER = (datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2020, 2120))
"""Fixed, so that all hosts generate the same certificate. `lictor tls ca rotate` replaces the CA at any time."""
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the P-256 group (FIPS 186-4, D.1.2.3)."""


def derive_shared_ca(seed: bytes) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Return the CA for a secret. The same seed gives the same bytes, because the signature follows RFC 6979."""
    key = ec.derive_private_key(int.from_bytes(seed) % (_ORDER - 1) + 1, ec.SECP256R1())
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
    unsigned = self_signed(key, CA_NAME_PREFIX, (NOT_BEFORE, NOT_AFTER), serial=int.from_bytes(key_id[:16]) >> 1 | 1)
    return unsigned.sign(key, hashes.SHA256(), ecdsa_deterministic=True), key


def install_shared_ca(directory: Path, seed: bytes, cluster_key: bytes, node: str, datacenter: str) -> None:
    """Write a server's TLS directory: the derived CA, the cluster key, and the server's own certificate.

    A CA or a cluster key that the operator has put there is used instead of the derived one.
    """
    files = TlsFiles(directory)
    create_directory(directory)
    if not (exists(files.ca) and exists(files.ca_key)):
        certificate, key = derive_shared_ca(seed)
        write_private(files.ca_key, key_pem(key))
        write_public(files.ca, certificate_pem(certificate))
    if not exists(files.cluster_key):
        write_private(files.cluster_key, cluster_key)
    issue_node_cert(directory, node, "server", datacenter)
