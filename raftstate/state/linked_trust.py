"""The mesh roots and revocations of linked clusters. `published_trust` has the opposite direction.

A stored row counts only while its link exists, so removing a link ends the trust in the same log entry.
"""

import hashlib
from typing import Any, NamedTuple, override

from msgspec.structs import replace

from raftstate.model.levels import without_unused_fields
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.linked_trust import LinkedRevocation, LinkedTrust
from raftstate.model.values.clusters import cluster_of, describe_cluster, peer_of
from raftstate.state.commands import ChangeLinkedRevocations, DeleteLinkedTrust, SetLinkedTrust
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
TRUST_KEYS = (LINKED_TRUST, *LINK_KEYS)
"""The watch keys that change `trusted_rows`."""
LINKED_REVOCATIONS = ("linked-revocations",)


class LinkedTrusts(Table[str, LinkedTrust]):
    """By cluster."""

    name, row_type, keyed_by, since_level = "linked-trust", LinkedTrust, "cluster", 2

    @override
    def digest_input(self, key: str, row: LinkedTrust) -> Any:
        return without_unused_fields(row, since_level=10)


def fingerprint(*root_pems: str) -> str:
    """Return the value with which a cluster acknowledges one or several roots."""
    return hashlib.sha256("".join(root_pems).encode()).hexdigest()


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


def change_revocations(step: Step, command: ChangeLinkedRevocations) -> bool:
    """Add and remove revocations of a linked cluster. They may precede its roots."""
    cluster, table = command.cluster, step.store.linked_revocations
    if cluster not in linked_clusters(step.store):
        raise Refused(INVALID, f"{describe_cluster(cluster)} is not linked")
    for row in command.added:
        step.put(table, LinkedRevocation(cluster, row), LINKED_REVOCATIONS)
    for key in command.removed:
        step.remove(table, (cluster, *key), LINKED_REVOCATIONS)
    return True


def delete(step: Step, command: DeleteLinkedTrust) -> bool:
    """Delete the row and the revocations of a cluster."""
    cluster, table = command.cluster, step.store.linked_revocations
    for row in _revocations_of(step.store, cluster):
        step.remove(table, (cluster, *row.key), LINKED_REVOCATIONS)
    return step.remove(step.store.of(LinkedTrusts), cluster, LINKED_TRUST)


def stored_clusters(store: Store) -> set[str]:
    """Return the clusters of which anything is stored, linked or not."""
    return store.of(LinkedTrusts).rows.keys() | store.linked_revocations.by_cluster.keys()


def _revocations_of(store: Store, cluster: str) -> list[Revocation]:
    buckets = store.linked_revocations.by_cluster.get(cluster)
    return buckets.in_order() if buckets is not None else []


def list_all(store: Store) -> ReadResult:
    """The trust of all linked clusters, each with its revocations."""
    rows = [
        replace(row, exported_services=(), revocations=(*row.revocations, *_revocations_of(store, row.cluster)))
        for row in trusted_rows(store)
    ]
    return store.result(rows, *TRUST_KEYS, LINKED_REVOCATIONS)


def list_rows(store: Store) -> ReadResult:
    """Like `list_all`, but each revocation is a row, so that a subscriber gets only those that change."""
    trusts = [replace(row, exported_services=()) for row in trusted_rows(store)]
    return store.result([*trusts, *in_order(store.linked_revocations.rows)], *TRUST_KEYS, LINKED_REVOCATIONS)
