"""Encrypts token secrets with the cluster key, for the log, snapshots and backups.

A token is looked up by its secret's hash; the encrypted secret is only needed to show it to callers who may write
tokens. AES-SIV (RFC 5297) is deterministic, so a retried write is identical to the first attempt. The name of the
secret's owner is the associated data: a token's accessor ID, the `query_secret_name` of a prepared query, or the
`auth_method_secret_name` of an auth method.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

log = logging.getLogger("lictor.acl")

VERSION = b"\x01"
_PURPOSE = b"lictor-token-secret/1"


class TokenSecrets:
    """Encrypts and decrypts token secrets. `cluster_key` is 32 bytes long."""

    def __init__(self, cluster_key: bytes) -> None:
        # Imported here, because client agents load this module but never encrypt.
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        self._cipher = AESSIV(HKDF(SHA256(), 64, salt=None, info=_PURPOSE).derive(cluster_key))

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt the secret of a token or query."""
        return VERSION + self._cipher.encrypt(secret.encode(), [name.encode()])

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
        from cryptography.exceptions import InvalidTag

        if data[:1] != VERSION:
            raise ValueError("unknown format")
        try:
            return self._cipher.decrypt(data[1:], [name.encode()]).decode()
        except InvalidTag:
            raise ValueError("it was encrypted with another key or for another name") from None


def query_secret_name(id: str) -> str:
    """Return the name under which the token of a prepared query is encrypted."""
    return f"query/{id}"


def auth_method_secret_name(name: str) -> str:
    """Return the name under which the client secret of an auth method is encrypted."""
    return f"auth-method/{name}"
