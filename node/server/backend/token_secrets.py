"""Encrypts token secrets with the cluster key, for the log, snapshots and backups.

A token is looked up by its secret's hash; the encrypted secret is only needed to show it to callers who may write
tokens. AES-SIV (RFC 5297) is deterministic, so a retried write is identical to the first attempt. The name of the
secret's owner is the associated data: see `raftstate.state.sealed`, where every sealed field must be listed.
"""

import logging
from collections.abc import Mapping

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESSIV
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF

lazy from node.security.ca.key_ring import KeyRing

log = logging.getLogger("lictor.acl")

VERSION = b"\x01"
_PURPOSE = b"lictor-token-secret/1"


class TokenSecrets:
    """Encrypts token secrets with a ring's active key, and decrypts them with any of its keys."""

    def __init__(self, ring: KeyRing) -> None:
        self._ring = ring
        self._ciphers: dict[bytes, AESSIV] = {}

    def _cipher(self, key: bytes) -> AESSIV:
        if key not in self._ciphers:
            self._ciphers[key] = AESSIV(HKDF(SHA256(), 64, salt=None, info=_PURPOSE).derive(key))
        return self._ciphers[key]

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt the secret of a token or query. Raises SealError."""
        return VERSION + self._cipher(self._ring.active).encrypt(secret.encode(), [name.encode()])

    def open(self, sealed: Mapping[str, bytes]) -> dict[str, str]:
        """Return decrypted secrets by name, omitting those that this cluster key did not encrypt."""
        decrypted = {}
        for name, data in sealed.items():
            try:
                decrypted[name] = self.decrypt(name, data)
            except ValueError:
                log.warning("cannot decrypt the secret of %s with this cluster key", name)
        return decrypted

    def decrypt(self, name: str, data: bytes) -> str:
        """Decrypt one secret. Raises ValueError if it was not encrypted with this cluster key under this name."""
        if data[:1] != VERSION:
            raise ValueError("unknown format")
        for key in self._ring.keys.values():
            try:
                return self._cipher(key).decrypt(data[1:], [name.encode()]).decode()
            except InvalidTag:
                continue
        raise ValueError("it was encrypted with another key or for another name")
