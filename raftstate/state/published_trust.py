"""What this cluster publishes to linked clusters: its roots and revocations, and how much of theirs it has stored."""

from collections.abc import Iterator

from msgspec.structs import replace

from raftstate.model.rows.linked_trust import (
    FULL,
    REVOCATION_BYTES_MAX,
    THROTTLED,
    TRUST_BYTES_MAX,
    UNFINALIZED,
    LinkedTrust,
    MeshTrust,
    RevocationGap,
)
from raftstate.model.values.clusters import peer_of
from raftstate.model.wire import to_msgpack
from raftstate.state import certificate_authority
from raftstate.state.exports import EXPORT_KEYS, NAMES_KEY, exported_to
from raftstate.state.linked_trust import LINKED_TRUST, TRUST_KEYS, LinkedTrusts, fingerprint, trusted_rows
from raftstate.state.result import ReadResult
from raftstate.state.revocation_buckets import RevocationBuckets
from raftstate.state.store import Store

EXPIRED_REVOCATIONS_KEPT = 1000
"""How many revocations of expired certificates are still published when not all revocations fit."""
ROW_OVERHEAD_BYTES = 512
"""More than the fields that a linked cluster adds to what it stores."""
_REVOCATIONS = ("revocations",)


def roots(store: Store, cluster: str) -> ReadResult:
    """The `MeshTrust` for the linked ``cluster``, without the revocations. None until the CA has a root."""
    bundle = certificate_authority.roots(store).value
    peer = peer_of(cluster)
    trust = None
    if bundle.roots:
        trust = MeshTrust(
            bundle.trust_domain,
            tuple(root.root_cert for root in bundle.roots),
            exported_services=tuple(exported_to(store, peer)) if peer else (),
            revocation_digests=tuple(_within(store, REVOCATION_BYTES_MAX).digests),
        )
        if (stored := store.of(LinkedTrusts).rows.get(cluster)) is not None:
            trust = replace(
                trust,
                acknowledged_root=fingerprint(stored.roots[0]),
                acknowledged_bundle=fingerprint(*stored.roots),
                acknowledged_revocations=stored.revocation_state,
            )
    exports = (*EXPORT_KEYS, NAMES_KEY) if peer else ()
    return store.result(trust, ("ca-roots",), _REVOCATIONS, LINKED_TRUST, *exports)


def bundle_fingerprint(store: Store) -> str:
    """Return the value with which a linked cluster acknowledges exactly the current roots."""
    return fingerprint(*(root.root_cert for root in certificate_authority.roots(store).value.roots))


def revocation_digests(store: Store) -> tuple[int, int]:
    """Return the digests of a complete copy that was made from `revocations`, and from `whole_trust`."""
    return _within(store, REVOCATION_BYTES_MAX).digest, _within(store, 0).digest


def revocations(store: Store, buckets: str) -> ReadResult:
    """The revocations in some buckets, given as two hex digits each."""
    published = _within(store, REVOCATION_BYTES_MAX)
    wanted = sorted(set(bytes.fromhex(buckets)))
    return store.result([row for bucket in wanted for row in published.of_bucket(bucket)], _REVOCATIONS)


def whole_trust(store: Store, cluster: str) -> ReadResult:
    """Like `roots`, with the revocations. A cluster of 0.15.0 reads it until its upgrade is finalized."""
    result = roots(store, cluster)
    if result.value is None:
        return result
    return replace(result, value=replace(result.value, revocations=tuple(_within(store, 0).in_order())))


def _within(store: Store, bytes_max: int) -> RevocationBuckets:
    """Return the revocations. Above a size, leave out the older ones of expired certificates.

    Those certificates can open no new connection. But a linked cluster that has missed such a revocation may keep the
    certificate's open connections.
    """
    table = store.revocations
    if table.published.size <= bytes_max or len(table.expired) <= EXPIRED_REVOCATIONS_KEPT:
        return table.published
    needed = table.published.copy()
    oldest_first = sorted(table.expired.values(), key=lambda row: (row.create_index, row.key))
    for row in oldest_first[:-EXPIRED_REVOCATIONS_KEPT]:
        needed.remove(row.published())
    return needed


def gaps(store: Store) -> ReadResult:
    """Where a limit keeps revocations from being stored, here or in a linked cluster."""
    rows = [gap for row in trusted_rows(store) for gap in _gaps_with(store, row)]
    return store.result(rows, ("ca-roots",), _REVOCATIONS, *TRUST_KEYS, *EXPORT_KEYS, NAMES_KEY)


def _gaps_with(store: Store, row: LinkedTrust) -> Iterator[RevocationGap]:
    if row.revocation_state in (FULL, THROTTLED):
        yield RevocationGap(row.cluster, row.revocation_state, is_here=True)
    if _within(store, REVOCATION_BYTES_MAX).size > REVOCATION_BYTES_MAX:
        yield RevocationGap(row.cluster, FULL)
    elif row.acknowledged_revocations in (FULL, THROTTLED):
        yield RevocationGap(row.cluster, row.acknowledged_revocations)
    elif not row.acknowledged_revocations and _whole_size(store, row.cluster) > TRUST_BYTES_MAX:
        yield RevocationGap(row.cluster, UNFINALIZED)


def _whole_size(store: Store, cluster: str) -> int:
    return len(to_msgpack(roots(store, cluster).value)) + _within(store, 0).size + ROW_OVERHEAD_BYTES
