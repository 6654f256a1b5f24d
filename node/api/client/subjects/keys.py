"""The cluster keys, which seal secrets."""

import base64
from typing import cast

from node.api.client.subject import Read, Subject
lazy from node.api.client.results import KeyRingStatus

CHANGE_S = 35.0
"""How long the leader may take to change the key ring."""
_KEYS = "/v1/operator/keys"


class Keys(Subject):
    """``api.keys``."""

    def status(self) -> Read[KeyRingStatus]:
        """The keys, and the servers that have each."""
        return self._read(_KEYS)

    def rotate(self) -> str:
        """Activate a new key, and return its ID."""
        return cast("str", self._call("PUT", f"{_KEYS}/rotate", takes_s=CHANGE_S))

    def retire(self) -> list[str]:
        """Delete the inactive keys, and return their IDs."""
        return cast("list[str]", self._call("PUT", f"{_KEYS}/retire", takes_s=CHANGE_S))

    def add(self, keys: bytes) -> None:
        """Give the servers the keys of a key file, for decrypting only."""
        self._sender.put(f"{_KEYS}/import", {"Keys": base64.b64encode(keys).decode()}, takes_s=CHANGE_S)

    def set_recovery_key(self, public_key: bytes, *, replace: bool) -> None:
        """Store the public key of a recovery file."""
        self._sender.put(
            f"{_KEYS}/recovery", {"PublicKey": base64.b64encode(public_key).decode(), "Replace": replace}
        )

    def secure(self) -> None:
        """Start replacing everything that derives from ``encrypt``."""
        self._sender.put(f"{_KEYS}/secure", takes_s=CHANGE_S)

    def exposed(self) -> Read[dict[str, list[str]]]:
        """The secrets that older snapshots reveal, by kind."""
        return self._read(f"{_KEYS}/exposed")
