"""What the servers agree on about their key ring, and the names under which secrets are sealed.

The keys themselves are never in the replicated state, except encrypted to the recovery key.
"""

from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.model.wire import Row

NODE_CA_KEY = INTERNAL_PREFIX + "node-ca"
"""The KV key of the sealed node CA."""
NODE_CA_NAME = "node-ca"
VAULT_NAME, NEXT_ROOT_NAME = "ca/vault", "ca/next-root"
MIGRATION_NAME = "migration/access"
CLUSTER_KEY, NODE_CA, MESH_CA, DONE = SECURE_STEPS = ("cluster-key", "node-ca", "mesh-ca", "done")
"""The steps of ``lictor secure``, named after what they replace."""


class KeyState(Row, frozen=True):
    """A cluster has this row once its keys were rotated or imported, or it has a recovery key."""

    active: str
    """The ID of the key that seals. The other keys only decrypt."""
    rotation_id: str = ""
    """The ID of the request that activated it, so that a retry is recognized."""
    rotated_at: str = ""
    """RFC 3339; empty before the first rotation."""
    recovery_key: bytes = b""
    """The public key whose private key is in the recovery file."""
    escrow: bytes = b""
    """The key ring, encrypted to `recovery_key`. So each snapshot carries the keys that open it."""
    escrowed: tuple[str, ...] = ()
    """The IDs of the keys in `escrow`."""
    secure_step: str = ""
    """One of `SECURE_STEPS`. Once it is set, ``encrypt`` admits only client agents."""
    replaces: tuple[str, ...] = ()
    """The IDs of the keys or certificates that this step replaces."""
    exposed_index: int = 0
    """Secrets created up to this index may be in a snapshot that ``encrypt`` opens."""
    join_key_escrow: bytes = b""
    """The servers' ``join.key``, if they have one, encrypted to `recovery_key`."""


def join_token_secret_name(name: str) -> str:
    """Return the name under which the secret of a stored join token is sealed."""
    return f"join-token/{name}"


def query_secret_name(id: str) -> str:
    """Return the name under which the token of a prepared query is sealed."""
    return f"query/{id}"


def auth_method_secret_name(name: str) -> str:
    """Return the name under which the client secret of an auth method is sealed."""
    return f"auth-method/{name}"


def account_secret_name(name: str) -> str:
    """Return the name under which the key of an ``acme-certificate``'s external account is sealed."""
    return f"external-account/{name}"


def certificate_secret_name(name: str) -> str:
    """Return the name under which the key of an ``inline-certificate`` is sealed."""
    return f"certificate/{name}"
