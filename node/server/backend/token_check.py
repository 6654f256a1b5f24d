"""The leader's side of `node.backend.acl.token_versions`."""

from node.backend.acl.token_versions import version_of
from node.backend.protocol.wire import TokenVersions
from node.errors import OutdatedToken
from raftstate.model.rows.acl import Grants
from raftstate.replica.replica import Replica
from raftstate.state.acl_grants import resolve

CACHE_SIZE = 4096


class TokenCheck:
    """Compares the tokens with which a request was authorized to those in this server's state."""

    def __init__(self, replica: Replica, datacenter: str) -> None:
        self._replica = replica
        self._datacenter = datacenter
        self._versions: dict[str, tuple[Grants, bytes]] = {}
        """By the hash of the secret."""

    def require_current(self, versions: TokenVersions) -> None:
        """Raise OutdatedToken if one of the tokens has changed or was deleted."""
        for secret_hash, version in versions:
            if version != self._version(secret_hash):
                raise OutdatedToken

    def _version(self, secret_hash: str) -> bytes | None:
        grants = resolve(self._replica.machine.store, secret_hash, self._datacenter).value
        if grants is None:
            self._versions.pop(secret_hash, None)
            return None
        cached = self._versions.get(secret_hash)
        if cached is None or cached[0] is not grants:
            if len(self._versions) >= CACHE_SIZE:
                self._versions.clear()
            cached = (grants, version_of(grants))
            self._versions[secret_hash] = cached
        return cached[1]
