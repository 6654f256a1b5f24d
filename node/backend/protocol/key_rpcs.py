"""The operator RPCs for the cluster's key ring, ``lictor secure`` and backups."""

from typing import NotRequired, TypedDict

from node.backend.protocol.declarations import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    Need,
    OperatorRpc,
    Retry,
    Spec,
)
from raftstate.acl import READ, WRITE


class KeyStatus(TypedDict):
    """One key of the ring."""

    ID: str
    Active: bool
    Secrets: int
    """How many stored secrets are sealed with it."""
    Servers: list[str]
    """The servers that have it."""


class KeyRingStatus(TypedDict):
    """The key ring, and the progress of ``lictor secure``."""

    Keys: list[KeyStatus]
    Unreadable: int
    """How many stored secrets no key decrypts."""
    Unreachable: list[str]
    """The servers that did not respond."""
    RotatedAt: str
    RecoveryKeyID: str
    SecureStep: str
    """Empty before ``lictor secure``; then ``cluster-key``, ``node-ca``, ``mesh-ca`` and ``done``."""
    WaitsFor: list[str]
    """The nodes and clusters that this step is waiting for."""


def _change(name: str, permission: Need = OPERATOR_WRITE) -> Spec:
    return Spec(name, Callers.DATACENTERS, permission, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S)


class GetKeyRing(OperatorRpc[KeyRingStatus], frozen=True):
    """Return the status of the key ring."""

    spec = Spec(
        "keys.list", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE, True, timeout_s=SLOW_S, for_any_request=True
    )


class RotateKey(OperatorRpc[str], frozen=True):
    """Create and activate a key, and return its ID. Idempotent for the same request ID."""

    spec = _change("keys.rotate")
    request_id: str = ""


class RetireKeys(OperatorRpc[list[str]], frozen=True):
    """Delete all inactive keys from all servers, and return their IDs."""

    spec = _change("keys.retire")


class ImportKeys(OperatorRpc[None], frozen=True):
    """Add keys that only decrypt, so that a snapshot which needs them can be restored."""

    spec = _change("keys.import")
    keys: bytes


class SetRecoveryKey(OperatorRpc[None], frozen=True):
    """Set the public recovery key. Its owner can read the cluster key, as with a join token for a server."""

    spec = _change(
        "keys.set_recovery",
        Need("acl", WRITE, without_acls="without ACLs, a recovery file must be created on a server: run it on one"),
    )
    public: bytes
    replaces: bool = False
    """Whether it may replace another key."""


class Secure(OperatorRpc[None], frozen=True):
    """Start to replace every key that derives from ``encrypt``. The leader runs the steps."""

    spec = _change("keys.secure")


class ListExposedSecrets(OperatorRpc[dict[str, list[str]]], frozen=True):
    """Return the IDs of the secrets that snapshots from before ``lictor secure`` may hold, by kind."""

    spec = Spec("keys.exposed", Callers.DATACENTERS, Need("acl", READ), Retry.SAFE, True, timeout_s=SLOW_S)


class ServerKeys(TypedDict):
    """The IDs of one server's keys."""

    IDs: list[str]
    Active: str


class ChangeServerKeys(OperatorRpc[ServerKeys], frozen=True):
    """Change the receiving server's ``cluster.key``. Keys travel only this way and in joins, never in the log."""

    spec = Spec("keys.server", Callers.SERVERS, OPERATOR_WRITE, Retry.SAFE)
    add: bytes = b""
    remove: tuple[str, ...] = ()


class BackupRecord(TypedDict):
    """The last success of ``lictor snapshot agent``. ``Time`` is in seconds since the epoch."""

    Time: float
    IntervalSeconds: float
    Encrypted: bool


class FailedUpload(TypedDict):
    """The last failure of ``lictor snapshot agent -then``. ``Node`` is that of the agent which it uses."""

    Time: float
    Node: str


class ProtectionStatus(TypedDict):
    """How the cluster's data is protected."""

    RecoveryKey: str
    """The public key in base64; empty if there is none."""
    LastBackup: BackupRecord | None
    UsesEncrypt: bool
    """Whether this server has an ``encrypt`` key."""
    SecureStep: str
    KeyFromEncrypt: NotRequired[bool]
    """Whether the active cluster key derives from this server's ``encrypt``, which then restores a snapshot."""
    FailedUpload: NotRequired[FailedUpload | None]


class GetProtection(OperatorRpc[ProtectionStatus], frozen=True):
    """Return one server's view of backups and of ``lictor secure``."""

    spec = Spec("keys.protection", Callers.DATACENTERS, None, Retry.SAFE, for_any_request=True)


class RecordFailedUpload(OperatorRpc[None], frozen=True):
    """Record that the upload of a backup has just failed."""

    spec = Spec("backup.record_failure", Callers.DATACENTERS, Need("acl", WRITE), Retry.SAFE, on_leader=True)
    node: str = ""


class RecordBackup(OperatorRpc[None], frozen=True):
    """Record that a backup has just succeeded."""

    spec = Spec("backup.record", Callers.DATACENTERS, Need("acl", WRITE), Retry.SAFE, on_leader=True)
    interval_s: float = 0.0
    encrypted: bool = False
    node: str = ""
    removed: int = 0
    foreign: int = 0
    """How many old backups it has replaced, and how many stay because they may be another cluster's."""
