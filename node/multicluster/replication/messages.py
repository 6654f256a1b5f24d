"""The calls that servers of different datacenters make for replication. They carry secrets in plain text, so only
linked servers may make them."""

import msgspec

from node.backend.protocol.callers import Caller
from raftstate.model.rows.replication import ObjectChange, ObjectKey, Primary

CHANGES = "replication.changes"
WRITE = "replication.write"
ANNOUNCE = "replication.announce"


class ChangesRequest(msgspec.Struct, frozen=True):
    """Requests a `Page`."""

    acl_enabled: bool
    token: str = ""
    """The caller's ``replication`` token."""
    cluster: str = ""
    """The ID of the cluster that the caller last replicated from. ``since`` is an index in that cluster's log."""
    since: int = 0
    """Return only the objects that changed after this index, or `Page.digests` if the history is too short."""
    after: ObjectKey = ()
    """The last key of the previous page."""
    wait_s: float = 0.0
    """How long to wait for a change."""
    epoch: int = 0
    """The epoch of the primary, according to the caller."""
    buckets: frozenset[int] = frozenset()
    """If set, return all objects in these buckets instead."""


class Page(msgspec.Struct, frozen=True):
    """Global objects in key order, as of ``index``."""

    primary: Primary
    """The primary, according to the responding datacenter."""
    cluster: str
    index: int
    """0 if the responding datacenter is not the primary."""
    changes: tuple[ObjectChange, ...] = ()
    has_more: bool = False
    waited_s: float = 0.0
    """How long after the request's arrival the objects were read."""
    digests: tuple[int, ...] = ()
    """Sent instead of changes that are not known; see `node.multicluster.replication.diff`."""


class WriteRequest(msgspec.Struct, frozen=True):
    """A write of global objects that a secondary forwards."""

    command: bytes
    request_id: str
    token: str
    """The secret of the caller's token, which the primary checks."""
    cluster: str
    """The ID of the cluster that the secondary replicates from."""
    fingerprints: tuple[bytes, ...]
    """One for each check-and-set index in the command; see `node.multicluster.replication.global_writes`."""
    caller: Caller | None = None
    is_server_token: bool = False
    """Whether the secondary vouches for the token; see `node.backend.acl.host_tokens`."""


class WriteReply(msgspec.Struct, frozen=True):
    """The outcome of a forwarded write."""

    value: object
    refusal: tuple[str, str, int] | None
    visible_at: int
    """A secondary reflects the write once it has replicated up to this index."""


class Announcement(msgspec.Struct, frozen=True):
    """Names the primary. The response is the receiver's `Primary`, after it has adopted a newer one."""

    primary: Primary
    token: str = ""
