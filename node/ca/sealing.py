"""Encryption of the CA's private key with AES-256-GCM under the cluster key, for log, snapshots and backups.

Format: a version byte, a 12-byte nonce, ciphertext and tag. The root's ID is the associated data.
"""

from __future__ import annotations

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.errors import NodeError

VERSION = b"\x01"
NONCE_BYTES = 12


class SealError(NodeError):
    """A sealed key cannot be decrypted: it belongs to another cluster key or root, or is damaged."""

    code = "ca-seal"


def seal(key_pem: bytes, cluster_key: bytes, root_id: str) -> bytes:
    """Encrypt the key of a root. `cluster_key` has 32 bytes."""
    nonce = os.urandom(NONCE_BYTES)
    return VERSION + nonce + AESGCM(cluster_key).encrypt(nonce, key_pem, _associated_data(root_id))


def unseal(sealed: bytes, cluster_key: bytes, root_id: str) -> bytes:
    """Decrypt what `seal` returned. Raises SealError."""
    if sealed[:1] != VERSION:
        raise SealError(f"the encrypted key of root {root_id} has an unknown format: upgrade this server")
    nonce, ciphertext = sealed[1 : 1 + NONCE_BYTES], sealed[1 + NONCE_BYTES :]
    try:
        return AESGCM(cluster_key).decrypt(nonce, ciphertext, _associated_data(root_id))
    except (InvalidTag, ValueError):
        raise SealError(
            f"the key of root {root_id} cannot be decrypted with this server's cluster key: copy cluster.key from "
            "the server that created the root"
        ) from None


def _associated_data(root_id: str) -> bytes:
    return b"lictor-ca-key/1 " + root_id.encode()
