"""Revocations that do not reach a linked cluster. Both ``status`` and a new revocation report them."""

from node.backend.interface import ReadMode, Reads
from node.errors import Refused
from node.observability.diagnosis.catalog import cluster as codes
from node.observability.diagnosis.findings import Finding
from raftstate.model.rows.linked_trust import FULL, REVOCATION_BYTES_MAX, THROTTLED, TRUST_BYTES_MAX, RevocationGap
from raftstate.model.values.clusters import describe_cluster


async def read_gaps(backend: Reads, mode: ReadMode = "stale") -> list[RevocationGap]:
    """Return the gaps in both directions. Raises NodeError."""
    try:
        return (await backend.query("connect.revocation_gaps", mode=mode)).decode(list[RevocationGap])
    except Refused:  # by another datacenter, which checks the token
        return []


def gap_finding(gap: RevocationGap) -> Finding:
    """Return the finding for a gap."""
    other = describe_cluster(gap.cluster)
    reader, publisher = ("this cluster", other) if gap.is_here else (other, "this cluster")
    if gap.state == THROTTLED:
        return codes.REVOCATIONS_TOO_FAST(reader=reader, publisher=publisher)
    if gap.state == FULL:
        limit = f"{REVOCATION_BYTES_MAX / 2**20:g} MiB"
        return codes.REVOCATIONS_TOO_MANY(reader=reader, publisher=publisher, limit=limit)
    return codes.REVOCATIONS_NEED_UPGRADE(reader=reader, publisher=publisher, limit=f"{TRUST_BYTES_MAX // 1024} KiB")
