"""Tells whether a change in a federated datacenter has arrived in this one. Pure."""

from __future__ import annotations

from node.backend.protocol.enforcement_rpcs import GetEnforcement, Origin, Subject
from raftstate.model.rows.replication import ReplicationState
from raftstate.model.values.clusters import cluster_of
from raftstate.state.linked_trust import LINKED_TRUST, trusted_rows
from raftstate.state.replication import STATE
from raftstate.state.store import Store

ARRIVAL_KEYS = (STATE, LINKED_TRUST)
"""The watch keys on which `has_arrived` depends."""


def origin_of(store: Store, datacenter: str, replication: ReplicationState, question: GetEnforcement) -> Origin:
    """Describe this datacenter's current state for the others."""
    own_index = store.global_changes.last_index or store.index_of([("intentions",)])
    index = replication.source_index if replication.is_secondary else own_index
    rows = store.revocations.rows.values() if Subject.REVOCATIONS in question.subjects else ()
    newest = max((row for row in rows if not row.is_expired), key=lambda row: row.create_index, default=None)
    return Origin(datacenter, index, None if newest is None else (newest.kind, newest.service, newest.value))


def has_arrived(store: Store, replication: ReplicationState, question: GetEnforcement) -> bool:
    """Whether this datacenter has stored what the question is about."""
    if (origin := question.origin) is None:
        return True
    if Subject.LINKED_TRUST in question.subjects and not _has_revocation(store, origin):
        return False
    is_replicated = Subject.INTENTIONS in question.subjects or Subject.GATEWAYS in question.subjects
    return not (is_replicated and replication.is_secondary) or replication.source_index >= origin.replicated_index


def _has_revocation(store: Store, origin: Origin) -> bool:
    cluster = cluster_of(origin.datacenter)
    if origin.revocation is None or (cluster, *origin.revocation) in store.linked_revocations.rows:
        return True
    rows = (row for trust in trusted_rows(store) if trust.cluster == cluster for row in trust.revocations)
    return any((row.kind, row.service, row.value) == origin.revocation for row in rows)
