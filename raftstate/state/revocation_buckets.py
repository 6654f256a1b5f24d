"""Groups revocations by the hash of their keys, so that two clusters can find their differences cheaply.

Each group is a *bucket*. Its digest is the XOR of its rows' hashes, so a change updates it in constant time. A linked
cluster fetches only the buckets whose digests differ from those of its copy. That needs no history of changes, so it
also works after a restore or a long outage.
"""

import hashlib
import zlib
from dataclasses import dataclass, field
from functools import reduce
from operator import xor

from raftstate.model.rows.certificates import Revocation, RevocationKey
from raftstate.model.wire import to_msgpack
from raftstate.state.table import group_remove

BUCKETS = 256
"""All linked clusters must agree on this, and on the hashes."""


def bucket_of(key: RevocationKey) -> int:
    """Return the bucket of a revocation."""
    return zlib.crc32(to_msgpack(key)) % BUCKETS


def size_of(row: Revocation) -> int:
    """Return the bytes that a published revocation counts for."""
    return len(to_msgpack(row))


@dataclass
class RevocationBuckets:
    """Revocations in their published form."""

    rows: dict[int, dict[RevocationKey, Revocation]] = field(default_factory=dict)
    """By bucket."""
    digests: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    size: int = 0
    """The sum of `size_of`."""

    def add(self, row: Revocation) -> None:
        """Add a row whose key is not present."""
        self.rows.setdefault(bucket_of(row.key), {})[row.key] = row
        self.digests[bucket_of(row.key)] ^= _hash(row)
        self.size += size_of(row)

    def remove(self, row: Revocation) -> None:
        """Remove a row that is present."""
        group_remove(self.rows, bucket_of(row.key), row.key)
        self.digests[bucket_of(row.key)] ^= _hash(row)
        self.size -= size_of(row)

    @property
    def digest(self) -> int:
        """The digest of all rows."""
        return reduce(xor, self.digests)

    def copy(self) -> RevocationBuckets:
        """Return a copy that can be changed."""
        rows = {bucket: dict(group) for bucket, group in self.rows.items()}
        return RevocationBuckets(rows, list(self.digests), self.size)

    def in_order(self) -> list[Revocation]:
        """Return all rows, by bucket and key."""
        return [row for bucket in sorted(self.rows) for row in self.of_bucket(bucket)]

    def of_bucket(self, bucket: int) -> list[Revocation]:
        """Return the rows of a bucket, by key."""
        group = self.rows.get(bucket, {})
        return [group[key] for key in sorted(group)]


def _hash(row: Revocation) -> int:
    return int.from_bytes(hashlib.blake2b(to_msgpack((row.key, row.node)), digest_size=8).digest())
