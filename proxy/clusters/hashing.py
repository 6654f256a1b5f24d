"""Consistent hashing: a key stays with its instance when other instances are added or removed. Pure.

Ring: each instance has points on a circle, and a key belongs to the next point (Karger et al., 1997). An instance's
points depend only on that instance, so a new instance takes over its share of the keys and no other key moves. The
exception is a ring that would exceed its size limit: every instance then gets half as many points.

Maglev: the instances take turns to claim the next free table slot in their own permutation (Eisenbud et al., 2016,
section 3.4). It spreads keys more evenly than the ring, but moves slightly more keys when instances change. Resizing
the table moves nearly all keys, so one size serves almost every service.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import lru_cache
from hashlib import blake2b

RING_POINTS_MAX = 65_536
"""Hard limit on a ring's size, because it is built on the event loop."""
_MEMBER_BITS = 16
"""The number of low bits in a point that hold the index of its member."""
_MEMBER_MASK = (1 << _MEMBER_BITS) - 1
_TABLE_SIZES = (16_381, 65_537)
"""Maglev table sizes, which must be prime.

The smallest size that gives each instance ten slots is used. With equal weights, shares differ by at most one slot.
"""


def hash_of(text: bytes) -> int:
    """Return a 64-bit hash that is the same on every machine."""
    return int.from_bytes(blake2b(text, digest_size=8).digest(), "little")


class Ring[T]:
    """A hash ring of (instance, name, weight)."""

    def __init__(self, members: Sequence[tuple[T, str, int]], points_min: int, points_max: int) -> None:
        """``points_min`` applies to two or more instances, capped by ``points_max`` and :data:`RING_POINTS_MAX`."""
        total = sum(max(weight, 1) for _, _, weight in members) or 1
        limit = max(len(members), min(points_max, RING_POINTS_MAX))
        per_weight = 1
        while 2 * per_weight < points_min:
            per_weight *= 2
        while per_weight > 1 and per_weight * total > limit:
            per_weight //= 2
        points: list[int] = []
        for at, (_, name, weight) in enumerate(members):
            points += [point | at for point in _points(name, min(per_weight * max(weight, 1), limit))]
        points.sort()
        self._points = points
        self._members = [member for member, _, _ in members]

    def find(self, hashed: int, usable: Callable[[T], bool]) -> T | None:
        """Return the first usable member at or after the hash, wrapping around the ring; None if none is usable."""
        points, members = self._points, self._members
        start = bisect_left(points, hashed & ~_MEMBER_MASK)
        unusable: set[int] = set()
        for at in range(start, start + len(points)):
            number = points[at % len(points)] & _MEMBER_MASK
            if number in unusable:
                continue
            if usable(members[number]):
                return members[number]
            unusable.add(number)
            if len(unusable) == len(members):
                break
        return None


@lru_cache(maxsize=1024)
def _points(name: str, count: int) -> tuple[int, ...]:
    """Return an instance's points, sorted and with their member bits cleared.

    Increasing ``count`` only adds points; the existing ones stay in place.
    """
    points: list[int] = []
    for number in range(0, count, 8):
        points += struct.unpack("<8Q", blake2b(f"{name}_{number}".encode()).digest())
    return tuple(sorted(point & ~_MEMBER_MASK for point in points[:count]))


class Maglev[T]:
    """A Maglev table of (instance, name, weight)."""

    def __init__(self, members: Sequence[tuple[T, str, int]]) -> None:
        size = self._size = next((size for size in _TABLE_SIZES if size >= 10 * len(members)), _TABLE_SIZES[-1])
        self._members = [member for member, _, _ in members]
        table = self._table = [-1] * (size if members else 0)
        if not members:
            return
        offsets, skips, max_weight = [], [], max(weight for _, _, weight in members) or 1
        for _, name, _ in members:
            hashed = hash_of(name.encode())
            offsets.append((hashed >> 32) % size)
            skips.append((hashed & 0xFFFFFFFF) % (size - 1) + 1)
        shares = [max(weight, 1) / max_weight for _, _, weight in members]
        credits = [0.0] * len(members)
        filled = 0
        while filled < size:
            for at, share in enumerate(shares):
                credits[at] += share
                if credits[at] < 1:
                    continue
                credits[at] -= 1
                slot = offsets[at]
                while table[slot] >= 0:
                    slot = (slot + skips[at]) % size
                table[slot] = at
                offsets[at] = (slot + skips[at]) % size
                filled += 1
                if filled == size:
                    break

    def find(self, hashed: int, usable: Callable[[T], bool]) -> T | None:
        """Return the member in the hash's slot; if it is not usable, hash again."""
        if not self._table:
            return None
        candidate = hashed
        for _ in range(8):
            member = self._members[self._table[candidate % self._size]]
            if usable(member):
                return member
            candidate = hash_of(candidate.to_bytes(8, "little"))
        start = hashed % len(self._members)
        for member in self._members[start:] + self._members[:start]:
            if usable(member):
                return member
        return None
