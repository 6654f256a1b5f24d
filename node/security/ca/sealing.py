"""Encryption of the CA's private key with AES-256-GCM under the cluster key, for log, snapshots and backups.

Format: a version byte, a 12-byte nonce, ciphertext and tag. The root's ID is the associated data.
"""

import os
from contextlib import suppress

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.security.ca.key_ring import KeyRing, SealError

VERSION = b"\x01"
NONCE_BYTES = 12


def seal(key_pem: bytes, ring: KeyRing, root_id: str) -> bytes:
    """Encrypt the key of a root with the active key. Raises SealError."""
    nonce = os.urandom(NONCE_BYTES)
    return VERSION + nonce + AESGCM(ring.active).encrypt(nonce, key_pem, _associated_data(root_id))


def unseal(sealed: bytes, ring: KeyRing, root_id: str) -> bytes:
    """Decrypt what `seal` returned. Raises SealError."""
    if sealed[:1] != VERSION:
        raise SealError(f"the encrypted key of root {root_id} has an unknown format: upgrade this server")
    nonce = sealed[1 : 1 + NONCE_BYTES]
    ciphertext = sealed[1 + NONCE_BYTES :]
    for key in ring.keys.values():
        with suppress(InvalidTag, ValueError):
            return AESGCM(key).decrypt(nonce, ciphertext, _associated_data(root_id))
    raise SealError(
        f"the key of root {root_id} cannot be decrypted with this server's cluster key: copy cluster.key from "
        "the server that created the root, or restore with -recovery-file"
    )


def _associated_data(root_id: str) -> bytes:
    return b"lictor-ca-key/1 " + root_id.encode()
