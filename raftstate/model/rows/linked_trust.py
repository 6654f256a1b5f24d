"""What the mesh trusts of the clusters that it is linked to."""

from collections.abc import Iterable, Mapping
from typing import ClassVar

from msgspec.structs import replace

from raftstate.model.rows.certificates import Revocation
from raftstate.model.wire import Row, Wire

REVOCATION_ROWS_LEVEL = 11
"""From this level on, each revocation of a linked cluster is a `LinkedRevocation`."""
REVOCATION_BYTES_MAX = 4 * 1024 * 1024
"""The limit on the revocations of one linked cluster."""
TRUST_BYTES_MAX = 512 * 1024
"""The limit on one `LinkedTrust`."""

# The states of the copy of a cluster's revocations.
COMPLETE = "complete"
FULL = "full"
"""Some do not fit into `REVOCATION_BYTES_MAX`."""
THROTTLED = "throttled"
"""They change faster than they may be stored."""
UNFINALIZED = "unfinalized"
"""They do not fit into `TRUST_BYTES_MAX`, which applies below `REVOCATION_ROWS_LEVEL`. This state is not stored."""


class MeshTrust(Wire, frozen=True):
    """What a cluster publishes to the clusters that it is linked to."""

    trust_domain: str
    roots: tuple[str, ...]
    """In PEM format, the active root first."""
    revocations: tuple[Revocation, ...] = ()
    acknowledged_root: str = ""
    """The fingerprint of the reader's active root, as this cluster has stored it."""
    exported_services: tuple[str, ...] = ()
    """For a peer: the names of the services that it may call."""
    revocation_digests: tuple[int, ...] = ()
    """See `raftstate.state.revocation_buckets`."""
    acknowledged_bundle: str = ""
    """The fingerprint of all the reader's roots, as this cluster has stored them."""
    acknowledged_revocations: str = ""
    """The `LinkedTrust.revocation_state` that this cluster has stored for the reader."""


class LinkedTrust(Row, frozen=True):
    """The stored `MeshTrust` of a linked cluster. Its roots and revocations apply only to its own identities."""

    field_levels: ClassVar[Mapping[str, int]] = {
        "is_working": 10,
        **dict.fromkeys(
            ("revocation_state", "acknowledged_bundle", "acknowledged_revocations"), REVOCATION_ROWS_LEVEL
        ),
    }
    cluster: str
    trust_domain: str
    datacenter: str
    roots: tuple[str, ...]
    revocations: tuple[Revocation, ...] = ()
    """Stored here only below `REVOCATION_ROWS_LEVEL`. Proxies always find them here; see `with_revocations`."""
    link_id: str = ""
    """The datacenter's cluster ID, or the peering's ID. A later link with the same name does not inherit this row."""
    acknowledged_root: str = ""
    """The fingerprint of the newest local root that the other cluster is known to trust."""
    exported_services: tuple[str, ...] = ()
    """The services that a peer exports to this cluster. Each has a virtual address. Not sent to proxies."""
    is_working: bool = False
    """Whether the cluster is known to have had a leader for long enough that its proxies could renew their leaves."""
    revocation_state: str = ""
    """The state of this cluster's copy of the revocations. Empty below `REVOCATION_ROWS_LEVEL`."""
    acknowledged_bundle: str = ""
    """The fingerprint of all local roots that the other cluster trusts."""
    acknowledged_revocations: str = ""
    """The state of the other cluster's copy of the local revocations."""


class LinkedRevocation(Row, frozen=True):
    """A revocation of a linked cluster."""

    cluster: str
    revocation: Revocation


class RevocationGap(Wire, frozen=True):
    """A limit keeps some revocations from being stored."""

    cluster: str
    state: str
    is_here: bool = False
    """Whether this cluster lacks those of ``cluster``. Otherwise, ``cluster`` lacks this one's."""


def with_revocations(rows: Iterable[LinkedTrust | LinkedRevocation]) -> tuple[LinkedTrust, ...]:
    """Move each revocation into the row of its cluster."""
    trusts = []
    revocations: dict[str, list[Revocation]] = {}
    for row in rows:
        if isinstance(row, LinkedTrust):
            trusts.append(row)
        else:
            revocations.setdefault(row.cluster, []).append(row.revocation)
    return tuple(replace(row, revocations=(*row.revocations, *revocations.get(row.cluster, ()))) for row in trusts)
