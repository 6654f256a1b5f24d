"""The ways in which the files of a Raft directory are damaged on a simulated disk."""

import random
from collections.abc import Callable

from tests.support.raft.simdisk import SimDisk

FILES: dict[str, tuple[str, slice]] = {
    "newest segment": ("journal/", slice(-1, None)),
    "two newest segments": ("journal/", slice(-2, None)),
    "oldest segment": ("journal/", slice(1)),
    "all segments": ("journal/", slice(None)),
    "newest snapshot": ("snapshots/", slice(-1, None)),
    "all snapshots": ("snapshots/", slice(None)),
    "high-water mark": ("high-water-mark", slice(None)),
}
"""How the names begin, and which of those files are meant."""


def _flip(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 0x10]) + data[offset + 1 :]


HARMS: dict[str, Callable[[bytes, int], bytes | None]] = {
    "deleted": lambda data, offset: None,
    "emptied": lambda data, offset: b"",
    "truncated": lambda data, offset: data[:offset],
    "zeroed": lambda data, offset: bytes(len(data)),
    "end zeroed": lambda data, offset: data[:offset].ljust(len(data), b"\0"),
    "flipped": _flip,
}
"""What remains of a file's data, given an offset within it."""


def damage(disk: SimDisk, directory: str, files: str, harm: str, rng: random.Random) -> None:
    """Apply one of `HARMS` to one of `FILES`."""
    prefix, chosen = FILES[files]
    found = [(path, data) for path, data in disk.snapshot().items() if path.startswith(f"{directory}/{prefix}")]
    for path, data in found[chosen]:
        if used_bytes := len(data.rstrip(b"\0")):
            disk.replace(path, HARMS[harm](data, rng.randrange(used_bytes)))
