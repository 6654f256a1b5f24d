"""Tells the user of ``lictor snapshot save`` what else a restore needs once all servers have lost their disks."""

import base64

from cli.api.client import Api
from cli.errors import UserFacingError
lazy from node.security.ca.key_ring import key_id

_REMEDY = (
    "Keep a copy of a server's TLS directory, or create a recovery file and save again: lictor operator keys "
    "recovery-file FILE"
)
_NEEDS_KEYS = (
    f"Warning: if all servers lose their disks, this snapshot cannot be restored without their cluster.key. {_REMEDY}"
)
_MAY_NEED_KEYS = (
    "Warning: if all servers lose their disks, this snapshot cannot be restored without their cluster.key, unless "
    f"that key derives from the current `encrypt`. {_REMEDY}"
)


def requirement_of_cluster(api: Api, *, encrypted: bool) -> str:
    """Return the message for a running cluster; empty if the snapshot and the servers' configuration are enough."""
    try:
        status = api.snapshots.status().fetch()
    except UserFacingError:
        return _MAY_NEED_KEYS  # the snapshot is saved all the same
    is_derived = status["KeyFromEncrypt"]
    recovery_key = base64.b64decode(status["RecoveryKey"])
    if is_derived and not encrypted:
        return ""
    if recovery_key:
        return requirement_of_state(recovery_key)
    return _NEEDS_KEYS


def requirement_of_state(recovery_key: bytes) -> str:
    """Return the message for a state with this public recovery key, whatever the servers' configuration."""
    if not recovery_key:
        return _MAY_NEED_KEYS
    return f"Note: to restore it on new servers, you also need the recovery file with key ID {key_id(recovery_key)}"
