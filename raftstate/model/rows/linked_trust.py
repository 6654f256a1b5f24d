"""What the mesh trusts of the clusters that it is linked to."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from raftstate.model.rows.certificates import Revocation
from raftstate.model.wire import Row, Wire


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


class LinkedTrust(Row, frozen=True):
    """The stored `MeshTrust` of a linked cluster. Its roots and revocations apply only to its own identities."""

    field_levels: ClassVar[Mapping[str, int]] = {"is_working": 10}
    cluster: str
    trust_domain: str
    datacenter: str
    roots: tuple[str, ...]
    revocations: tuple[Revocation, ...] = ()
    link_id: str = ""
    """The datacenter's cluster ID, or the peering's ID. A later link with the same name does not inherit this row."""
    acknowledged_root: str = ""
    """The fingerprint of the newest local root that the other cluster is known to trust."""
    exported_services: tuple[str, ...] = ()
    """The services that a peer exports to this cluster. Each has a virtual address. Not sent to proxies."""
    is_working: bool = False
    """Whether the cluster is known to have had a leader for long enough that its proxies could renew their leaves."""
