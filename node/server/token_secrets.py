"""Encryption of tokens' secrets under the cluster key, for log, snapshots and backups.

A token is looked up by its secret's hash; the sealed secret only serves to show it to those who may write tokens.
AES-SIV (RFC 5297) gives the same bytes for the same secret, so that a write that is sent again is the same write. The
name of what the secret belongs to is authenticated with it: a token's accessor id, or `query_name` of a query's
id, or `method_name` of an auth method's name.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

log = logging.getLogger("lictor.acl")

VERSION = b"\x01"
_PURPOSE = b"lictor-token-secret/1"


class TokenSecrets:
    """Seals and opens secrets of tokens. `cluster_key` has 32 bytes."""

    def __init__(self, cluster_key: bytes) -> None:
        # Imported here: client agents load this module, and never seal.
        from cryptography.hazmat.primitives.ciphers.aead import AESSIV
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        self._cipher = AESSIV(HKDF(SHA256(), 64, salt=None, info=_PURPOSE).derive(cluster_key))

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt the secret of a token or query."""
        return VERSION + self._cipher.encrypt(secret.encode(), [name.encode()])

    def open(self, sealed: Mapping[str, bytes]) -> dict[str, str]:
        """Return secrets by name, without those that this cluster key did not seal."""
        opened = {}
        for name, data in sealed.items():
            try:
                opened[name] = self.opened(name, data)
            except ValueError:
                log.warning("cannot decrypt the secret of %s with this cluster key", name)
        return opened

    def opened(self, name: str, data: bytes) -> str:
        """Return one secret. Raises ValueError if this cluster key did not seal it under the name."""
        from cryptography.exceptions import InvalidTag

        if data[:1] != VERSION:
            raise ValueError("unknown format")
        try:
            return self._cipher.decrypt(data[1:], [name.encode()]).decode()
        except InvalidTag:
            raise ValueError("it was encrypted with another key or for another name") from None


def query_name(id: str) -> str:
    """Return the name under which the token of a prepared query is sealed."""
    return f"query/{id}"


def method_name(name: str) -> str:
    """Return the name under which the client secret of an auth method is sealed."""
    return f"auth-method/{name}"
