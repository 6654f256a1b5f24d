"""The cluster's key ring: one key seals secrets, and the others only decrypt. Pure.

``cluster.key`` holds the keys one after another, the active one first. A ciphertext does not name its key: the
ciphers are authenticated, so the keys are tried in turn.
"""

import hashlib
from collections.abc import Callable, Collection

from node.errors import NodeError

KEY_BYTES = 32


class SealError(NodeError):
    """A secret cannot be sealed or decrypted: this server lacks its key, or it is damaged."""

    code = "ca-seal"


def key_id(key: bytes) -> str:
    """Return the public name of a key."""
    return hashlib.sha256(b"lictor-key-id/1 " + key).hexdigest()[:16]


def split_keys(data: bytes) -> dict[str, bytes]:
    """Return the keys in the content of a ``cluster.key`` file, by ID. Raises ValueError."""
    if len(data) % KEY_BYTES:
        raise ValueError(f"a key ring must hold a multiple of {KEY_BYTES} bytes")
    keys = (data[start : start + KEY_BYTES] for start in range(0, len(data), KEY_BYTES))
    return {key_id(key): key for key in keys}


class KeyRing:
    """A server's keys. ``active_id`` returns the active key's ID from the replicated state; empty means the first."""

    def __init__(self, data: bytes, active_id: Callable[[], str] = str) -> None:
        self.keys = split_keys(data)
        """By ID. It is replaced, and never modified."""
        self._active_id = active_id

    @property
    def active_id(self) -> str:
        return self._active_id() or next(iter(self.keys))

    @property
    def active(self) -> bytes:
        """The key that seals, and from which join tokens derive. Raises SealError."""
        if (key := self.keys.get(self.active_id)) is None:
            raise SealError(
                f"this server lacks the active cluster key {self.active_id}: wait for another server to send it, or "
                "run `lictor operator keys import` with a copy of cluster.key"
            )
        return key

    def to_bytes(self, add: bytes = b"", remove: Collection[str] = ()) -> bytes:
        """Return the content of ``cluster.key``, with keys added and removed. The active key is never removed."""
        keys = self.keys | split_keys(add)
        active_id = self.active_id
        return keys.pop(active_id, b"") + b"".join(key for id, key in keys.items() if id not in remove)
