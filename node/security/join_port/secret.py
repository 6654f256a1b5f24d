"""The keys that hosts derive from their shared ``encrypt`` key. Pure.

`node.security.join_port.admission` decides what the key admits. Each purpose has its own derived key (RFC
5869 with SHA-256, one block each).
"""

import base64
import hmac


class SharedSecret:
    """One ``encrypt`` key. The keys that derive from an empty one are public."""

    def __init__(self, text: str) -> None:
        self.is_public = not text
        self._pseudorandom = hmac.digest(b"lictor-encrypt/1", base64.b64decode(text), "sha256")

    def derive(self, purpose: str) -> bytes:
        """Return 32 bytes for a purpose."""
        return hmac.digest(self._pseudorandom, purpose.encode() + b"\x01", "sha256")

    @property
    def cluster_key(self) -> bytes:
        """The key that encrypts the CA keys in a cluster that was bootstrapped with this secret."""
        return self.derive("cluster key")

    @property
    def join_key(self) -> bytes:
        """The key from which hosts with this secret derive their join tokens."""
        return self.derive("join tokens")


PUBLIC_JOIN_KEY = SharedSecret("").join_key
"""The join key of agents without ``encrypt``. Anyone can derive it, so it proves nothing."""
