"""The internal keys that hold secrets. Reading them needs the same permission as a snapshot. Pure."""

from collections.abc import Mapping
from typing import Any

from node.backend.acl.permissions import Permission
from raftstate.acl import WRITE
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.model.rows.kv import AUDIT_LOG_KEY, INTERNAL_PREFIX

SECRET_KEYS = (AUDIT_LOG_KEY, NODE_CA_KEY)


def secret_permissions(*prefixes: str) -> tuple[Permission, ...]:
    """Return what a read of these keys or prefixes needs besides the permissions for the keys."""
    for prefix in prefixes:
        # A list with a shorter prefix has no internal key.
        if prefix.startswith(INTERNAL_PREFIX) and any(key.startswith(prefix) for key in SECRET_KEYS):
            return (Permission("acl", WRITE),)
    return ()


def query_secret_permissions(name: str, params: Mapping[str, Any]) -> tuple[Permission, ...]:
    """Return `secret_permissions` for any query."""
    match name:
        case "kv.get":
            return secret_permissions(str(params.get("key", "")))
        case "kv.several":
            return secret_permissions(*map(str, params.get("keys") or ()))
        case "kv.list":
            return secret_permissions(str(params.get("prefix", "")))
        case _:
            return ()
