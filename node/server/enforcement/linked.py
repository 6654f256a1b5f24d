"""Tells whether a change in a federated datacenter has arrived in this one. Pure."""

from node.backend.protocol.enforcement_rpcs import GetEnforcement, Origin, Subject
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.rows.replication import ReplicationState
from raftstate.model.values.clusters import cluster_of
from raftstate.state.linked_trust import LINKED_REVOCATIONS, LINKED_TRUST, fingerprint, trusted_rows
from raftstate.state.published_trust import bundle_fingerprint, revocation_digests
from raftstate.state.replication import STATE
from raftstate.state.revocation_buckets import RevocationBuckets
from raftstate.state.store import Store

ARRIVAL_KEYS = (STATE, LINKED_TRUST, LINKED_REVOCATIONS)
"""The watch keys on which `has_arrived` depends."""


def origin_of(store: Store, datacenter: str, replication: ReplicationState, question: GetEnforcement) -> Origin:
    """Describe this datacenter's current state for the others."""
    own_index = store.global_changes.last_index or store.index_of([("intentions",)])
    index = replication.source_index if replication.is_secondary else own_index
    has_revocations = Subject.REVOCATIONS in question.subjects and store.revocations.rows
    digests = revocation_digests(store) if has_revocations else ()
    roots = bundle_fingerprint(store) if Subject.ROOTS in question.subjects else ""
    return Origin(datacenter, index, digests, roots)


def has_arrived(store: Store, replication: ReplicationState, question: GetEnforcement) -> bool:
    """Whether this datacenter has stored what the question is about."""
    if (origin := question.origin) is None:
        return True
    if Subject.LINKED_TRUST in question.subjects and not _has_trust(store, origin):
        return False
    is_replicated = Subject.INTENTIONS in question.subjects or Subject.GATEWAYS in question.subjects
    return not (is_replicated and replication.is_secondary) or replication.source_index >= origin.replicated_index


def _has_trust(store: Store, origin: Origin) -> bool:
    cluster = cluster_of(origin.datacenter)
    trust = next((row for row in trusted_rows(store) if row.cluster == cluster), None)
    if trust is None:
        return not origin.revocation_digests  # its proxies trust no root of that datacenter
    if origin.roots not in ("", fingerprint(*trust.roots)):
        return False
    return not origin.revocation_digests or _copy_of(store, trust).digest in origin.revocation_digests


def _copy_of(store: Store, trust: LinkedTrust) -> RevocationBuckets:
    """Return a cluster's revocations. In old data, they are a part of its row until they are copied again."""
    if (stored := store.linked_revocations.by_cluster.get(trust.cluster)) is not None:
        return stored
    copy = RevocationBuckets()
    for row in trust.revocations:
        copy.add(row)
    return copy
