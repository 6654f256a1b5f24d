"""On the leader: copies the revocations of one linked cluster into Raft, one row each.

A peer belongs to someone else, so the size of its copy is limited, and so is the rate at which it grows the Raft log.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched

from node.backend.interface import Backend, backend_of
from node.errors import Refused
from proxy.limits.token_bucket import TokenBucket
from raftstate.model.rows.certificates import Revocation, RevocationKey
from raftstate.model.rows.linked_trust import COMPLETE, FULL, REVOCATION_BYTES_MAX, THROTTLED, MeshTrust
from raftstate.state.commands import ChangeLinkedRevocations
from raftstate.state.revocation_buckets import BUCKETS, RevocationBuckets, bucket_of, size_of
from raftstate.state.store import Store

WRITE_BYTES_PER_S = 64 * 1024
BURST_BYTES = 2 * REVOCATION_BYTES_MAX
"""A cluster that stays below its total never waits for its first copy."""
BUCKETS_PER_READ = 16
ROWS_PER_WRITE = 128
ROW_BYTES_MAX = 4096
"""More than the longest names that a cluster accepts in a revocation."""

type Rows = dict[RevocationKey, Revocation]


class WriteBudget:
    """Limits how fast a linked cluster can make the Raft log grow."""

    def __init__(self) -> None:
        self._bytes = TokenBucket(BURST_BYTES, WRITE_BYTES_PER_S)

    @property
    def wait_s(self) -> float:
        """The time until the next write is allowed."""
        return self._bytes.wait_s(asyncio.get_running_loop().time())

    def spend(self, size: int) -> None:
        """Count a write."""
        self._bytes.take(asyncio.get_running_loop().time(), overdraft=math.inf)
        self._bytes.tokens -= size


class RevocationCopier:
    """Keeps the copy of one cluster's revocations current."""

    def __init__(self, cluster: str, backend: Backend, store: Callable[[], Store], budget: WriteBudget) -> None:
        self._cluster = cluster
        self._backend = backend
        self._store = store
        self._budget = budget
        self._too_large: dict[int, int] = {}
        """The digests of the buckets that did not fit. They are read again when they change, or there is room."""

    @property
    def _stored(self) -> RevocationBuckets:
        return self._store().linked_revocations.by_cluster.get(self._cluster) or RevocationBuckets()

    async def copy_changes(self, trust: MeshTrust) -> str:
        """Store the buckets whose digests differ. Return the state of the copy. Raises NodeError."""
        digests = trust.revocation_digests
        if len(digests) != BUCKETS:
            raise Refused(f"it has sent {len(digests)} digests of its revocations, and not {BUCKETS}")
        size_before = self._stored.size
        state = await self._copy_differing(digests)
        if state == FULL and self._stored.size < size_before:
            self._too_large = {}
            state = await self._copy_differing(digests)
        return state

    async def _copy_differing(self, digests: Sequence[int]) -> str:
        stored = self._stored.digests
        differing = {bucket: digest for bucket, digest in enumerate(digests) if digest != stored[bucket]}
        self._too_large = dict(self._too_large.items() & differing.items())
        for buckets in batched(sorted(differing.keys() - self._too_large.keys()), BUCKETS_PER_READ, strict=False):
            state = THROTTLED if self._budget.wait_s else await self._replace(buckets, await self._read(buckets))
            if state == THROTTLED:
                return state
            if state == FULL:
                stored = self._stored.digests
                self._too_large |= {
                    bucket: digests[bucket] for bucket in buckets if digests[bucket] != stored[bucket]
                }
        return FULL if self._too_large else COMPLETE

    async def _read(self, buckets: Sequence[int]) -> list[Revocation]:
        remote = backend_of(self._backend, self._cluster)
        result = await remote.query("link.revocations", {"buckets": bytes(buckets).hex()})
        return result.decode(list[Revocation])

    async def _replace(self, buckets: Sequence[int], rows: Iterable[Revocation]) -> str:
        """Make these rows the content of some buckets, as far as the limits allow. Return the state of the copy."""
        stored: Rows = {row.key: row for bucket in buckets for row in self._stored.of_bucket(bucket)}
        wanted: Rows = {row.key: row.published() for row in rows if bucket_of(row.key) in buckets}
        removed = [row for key, row in stored.items() if key not in wanted]
        missing = [row for key, row in wanted.items() if stored.get(key) != row]
        room = REVOCATION_BYTES_MAX - self._stored.size + sum(map(size_of, removed))
        added = list(_fitting(missing, room))
        for batch in batched(added, ROWS_PER_WRITE, strict=False):
            if not await self._write(added=batch):
                return THROTTLED
        for batch in batched(removed, ROWS_PER_WRITE, strict=False):
            if not await self._write(removed=batch):
                return THROTTLED
        return COMPLETE if len(added) == len(missing) else FULL

    async def _write(self, added: tuple[Revocation, ...] = (), removed: tuple[Revocation, ...] = ()) -> bool:
        """Return False if the rate limit forbids it."""
        if self._budget.wait_s:
            return False
        self._budget.spend(sum(map(size_of, added + removed)))
        command = ChangeLinkedRevocations(self._cluster, added, tuple(row.key for row in removed))
        (await self._backend.apply(command)).unwrap()
        return True


def _fitting(rows: Iterable[Revocation], room: int) -> Iterator[Revocation]:
    """Yield the rows that fit into some bytes."""
    for row in rows:
        if (size := size_of(row)) <= min(room, ROW_BYTES_MAX):
            room -= size
            yield row
