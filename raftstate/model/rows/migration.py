"""A live migration from Consul. See `node.migration` for the design."""

from enum import StrEnum

from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.wire import Row, Wire

CONSUL_HEALTH = "consul:serfHealth"
"""In Lictor's catalog: the liveness check of a host that runs Consul."""
LICTOR_HEALTH = "lictor:serfHealth"
"""In Consul's catalog: the liveness check of a host that runs Lictor."""
TOKEN_VERSION = "ConsulVersion"  # noqa: S105 - a key
"""The key in `Token.document` that marks the copy of a Consul token. Its value changes whenever the token does."""
COPY_OF_META = "lictor-copy-of"
"""Marks the copy of a Consul server whose host also runs a Lictor server of the same name, which is its value."""
RESTART_CHECK = "lictor:restart"
"""On such a copy: Lictor's server is restarting. See `node.server.duties.restart_grace`."""
RESTART_GRACE_S = 60
"""How long that server counts as alive without heartbeats."""
IMPORTED_ID_HEADER = "X-Lictor-Imported-Id"
"""The ID that a new prepared query or ACL object has in Consul."""
MIRROR_HEADER = "X-Lictor-Mirror"
"""Marks the mirror's requests, which are about Lictor's copy of Consul's settings."""


def copy_name(server: str) -> str:
    """Return the name of a copy that has `COPY_OF_META`."""
    return f"{server}-on-consul"


class Phase(StrEnum):
    """How far a migration is. Consul owns the shared data in every phase."""

    RUNNING = "running"
    DRAINING = "draining"
    """Agents hold new requests. Those in flight may still be acknowledged."""
    FROZEN = "frozen"
    """Agents acknowledge nothing, so a snapshot of Consul has every acknowledged write."""
    LOADED = "loaded"
    """Lictor has that snapshot's data, and Consul may be stopped."""
    ABORTING = "aborting"


class ConsulServers(Wire, frozen=True):
    """How agents reach the HTTP API of Consul's servers."""

    urls: tuple[str, ...]
    ca_pem: str = ""
    server_name: str = ""


class Migration(Row, frozen=True):
    """The migration in progress."""

    consul: ConsulServers
    own_objects: tuple[tuple[str, str], ...] = ()
    """The kinds and names of the ACL objects that only Lictor had at the start. The mirror does not delete them."""
    phase: Phase = Phase.RUNNING
    attempt: str = ""
    """The ID of the latest handover. Commands of any other are rejected."""
    root_ids: tuple[str, ...] = ()
    """Consul's roots in the trust bundle, its active one first."""


class Stage(StrEnum):
    """How far the leader and ``lictor migrate finish`` are with a handover."""

    REQUESTED = "requested"
    LOADING = "loading"
    """The leader copies Consul's data, and pauses requests for the last part."""
    LOADED = "loaded"
    """The leader waits for the command."""
    STOPPING = "stopping"
    """The command is stopping Consul, so Lictor may have the only copy of the data."""
    STOPPED = "stopped"
    """The operator's shell command has succeeded."""
    CANCELLED = "cancelled"


class Handover(Wire, frozen=True):
    """A handover that the leader runs."""

    attempt: str
    urls: tuple[str, ...]
    """All of Consul's servers."""
    timeout_s: float
    """How long stopping them may take."""
    stage: Stage = Stage.REQUESTED
    snapshot_index: int = 0
    error: str = ""
    """Why it was cancelled."""
    peers: int = 0
    """The number of Consul's servers, including those that have failed; 0 if it is unknown."""


class MigrationJob(Row, frozen=True):
    """What the leader needs to run the mirror and the handover. Without this row, the commands run them."""

    sealed_access: bytes
    """A `node.backend.protocol.migration_rpcs.MigrationAccess`."""
    handover: Handover | None = None
    """The latest one. It is in progress only while the migration has its ``attempt``."""


class HandedOver(Row, frozen=True):
    """Records that the leader has completed a handover, for hosts that must tell that from an abort."""


class WholeNode(Wire, frozen=True):
    """A node with all its instances and checks."""

    node: Node
    services: tuple[ServiceInstance, ...] = ()
    checks: tuple[Check, ...] = ()

    def status_of(self, check_id: str) -> str:
        """Return the status of a check; empty if the node does not have it."""
        return next((check.status for check in self.checks if check.check_id == check_id), "")
