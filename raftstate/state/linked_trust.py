"""The mesh roots and revocations of linked clusters, and what this cluster publishes to them.

A stored row counts only while its link exists, so removing a link ends the trust in the same log entry.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.linked_trust import LinkedTrust, MeshTrust
from raftstate.model.values.clusters import cluster_of, describe_cluster, peer_of
from raftstate.state import certificate_authority
from raftstate.state.commands import DeleteLinkedTrust, SetLinkedTrust
from raftstate.state.exports import EXPORT_KEYS, NAMES_KEY, exported_to
from raftstate.state.links import LINKS, Links
from raftstate.state.peerings import PEERINGS, Peerings
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

LINKED_TRUST = ("linked-trust",)
LINK_KEYS = (LINKS, PEERINGS)
"""The watch keys that change `linked_clusters`."""
EXPIRED_REVOCATIONS_MAX = 1000
"""They take a third of what a linked cluster stores for this one."""


class LinkedTrusts(Table[str, LinkedTrust]):
    """By cluster."""

    name, row_type, keyed_by, since_level = "linked-trust", LinkedTrust, "cluster", 2

    def digest_input(self, key: str, row: LinkedTrust) -> Any:
        return without_unused_fields(row, since_level=10)


def fingerprint(root_pem: str) -> str:
    """Return the value with which a cluster acknowledges a root."""
    return hashlib.sha256(root_pem.encode()).hexdigest()


class LinkedCluster(NamedTuple):
    """What a link establishes about the other cluster."""

    link_id: str
    datacenter: str
    trust_domain: str = ""
    """Empty if the cluster may choose it."""

    def describes(self, row: LinkedTrust) -> bool:
        """Whether a row belongs to this link."""
        return self in (
            LinkedCluster(row.link_id, row.datacenter),
            LinkedCluster(row.link_id, row.datacenter, row.trust_domain),
        )


def linked_clusters(store: Store) -> dict[str, LinkedCluster]:
    """Return the linked clusters."""
    links = store.of(Links).rows.values()
    clusters = {cluster_of(row.name): LinkedCluster(row.cluster_id, row.name) for row in links if not row.removed}
    for peering in store.of(Peerings).rows.values():
        if peering.is_established:
            clusters[cluster_of(peer=peering.name)] = LinkedCluster(
                peering.id, peering.datacenter, peering.trust_domain
            )
    return clusters


def trusted_rows(store: Store) -> list[LinkedTrust]:
    """Return the rows whose links exist."""
    links = linked_clusters(store)
    rows = in_order(store.of(LinkedTrusts).rows)
    return [row for row in rows if row.cluster in links and links[row.cluster].describes(row)]


def put(step: Step, command: SetLinkedTrust) -> bool:
    """Store what a linked cluster has published."""
    row, store = command.trust, step.store
    if problem := domain_problem(store, row):
        raise Refused(INVALID, problem)
    step.put(store.of(LinkedTrusts), row, LINKED_TRUST)
    return True


def domain_problem(store: Store, row: LinkedTrust) -> str:
    """Return why a cluster may not use its trust domain; empty if it may.

    Federated datacenters may share a trust domain, because a SPIFFE ID also names the datacenter. A peer may not.
    """
    name, domain = describe_cluster(row.cluster), row.trust_domain.lower()
    link = linked_clusters(store).get(row.cluster)
    if link is None or not link.describes(row):
        return f"{name} is not linked, or not with the trust domain {domain[:255]!r}"
    config = store.ca_config.rows.get("")
    domains = {other.cluster: other.trust_domain for other in trusted_rows(store) if other.cluster != row.cluster}
    for cluster, other_domain in {"": config.trust_domain if config else "", **domains}.items():
        if other_domain.lower() == domain and (peer_of(cluster) or peer_of(row.cluster)):
            return f"{name} has the same trust domain as {describe_cluster(cluster)}, {domain}"
    return ""


def delete(step: Step, command: DeleteLinkedTrust) -> bool:
    """Delete the row of a cluster."""
    return step.remove(step.store.of(LinkedTrusts), command.cluster, LINKED_TRUST)


def list_all(store: Store) -> ReadResult:
    """The trust of all linked clusters."""
    return store.result([replace(row, exported_services=()) for row in trusted_rows(store)], LINKED_TRUST, *LINK_KEYS)


def published(store: Store, cluster: str) -> ReadResult:
    """What the linked ``cluster`` needs in order to verify this one's identities; None until the CA has a root."""
    bundle, trust = certificate_authority.roots(store).value, None
    peer = peer_of(cluster)
    if bundle.roots:
        stored = store.of(LinkedTrusts).rows.get(cluster)
        trust = MeshTrust(
            bundle.trust_domain,
            tuple(root.root_cert for root in bundle.roots),
            tuple(map(_published_revocation, _needed(in_order(store.revocations.rows)))),
            fingerprint(stored.roots[0]) if stored is not None else "",
            tuple(exported_to(store, peer)) if peer else (),
        )
    exports = (*EXPORT_KEYS, NAMES_KEY) if peer else ()
    return store.result(trust, ("ca-roots",), ("revocations",), LINKED_TRUST, *exports)


def _needed(revocations: Sequence[Revocation]) -> list[Revocation]:
    """Leave out all but the newest revocations of expired certificates, which can open no new connection.

    A linked cluster that has missed an omitted one may keep that certificate's open connections.
    """
    expired = sorted((row for row in revocations if row.is_expired), key=lambda row: row.create_index)
    omitted = set(expired[:-EXPIRED_REVOCATIONS_MAX])
    return [row for row in revocations if row not in omitted]


def _published_revocation(row: Revocation) -> Revocation:
    """Leave out the reason and the time. Envoy needs the node, since it cannot check an upstream's serial number."""
    return Revocation(row.kind, row.value, row.service or row.service_id, node=row.node)
