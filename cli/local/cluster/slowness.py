"""The slow disks and links of a local cluster: which servers have them, and what each server must simulate."""

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, override

from node.host.stored_files import json_of, read_stored

DISK_S_MAX = 3600.0
DELAY_S_MAX = 10.0
BITS_PER_S_MIN = 64e3
_BANDWIDTH = re.compile(r"(\d+(?:\.\d+)?) ?([kmgKMG])(?:(?i:bits?)(?:/s)?|bps)")
_FACTORS = {"k": 1e3, "m": 1e6, "g": 1e9}


class Slowness(NamedTuple):
    """How slow one server is. Zero stands for its full speed."""

    disk_s: float = 0.0
    bits_per_s: float = 0.0
    delay_s: float = 0.0

    @override
    def __str__(self) -> str:
        parts = []
        if self.disk_s:
            parts.append(f"syncs take {self.disk_s:g} s longer")
        if self.bits_per_s:
            parts.append(f"links carry {self.bits_per_s / 1e6:g} Mbit/s")
        if self.delay_s:
            parts.append(f"links take {self.delay_s:g} s each way")
        return ", ".join(parts) or "full speed"


FULL_SPEED = Slowness()


def bandwidth(text: str) -> float:
    """Parse ``10mbit``, ``500kbit/s`` or ``0``. Returns bits per second; raises :class:`ValueError`."""
    if text == "0":
        return 0.0
    match = _BANDWIDTH.fullmatch(text)
    bits_per_s = float(match[1]) * _FACTORS[match[2].lower()] if match else 0.0
    if bits_per_s < BITS_PER_S_MIN:
        raise ValueError("a bandwidth such as 10mbit, of at least 64kbit, or 0 for no limit")
    return bits_per_s


def read_slowness(file: Path) -> dict[str, Slowness]:
    """Return the servers that are slow."""
    return read_stored(file, json_of(dict[str, Slowness]), "Delete it, and restart the slow servers") or {}


def write_slowness(file: Path, servers: Mapping[str, Slowness]) -> None:
    """Record the servers that are slow."""
    file.write_text(json.dumps({name: item for name, item in servers.items() if item != FULL_SPEED}))


def incoming_links(server: str, servers: Sequence[str], slow: Mapping[str, Slowness]) -> dict[str, dict[str, Any]]:
    """Return the slow links to a server, as its API takes them. A link is as slow as the slower of its ends."""
    links = {}
    for peer in servers:
        ends = [slow.get(name, FULL_SPEED) for name in (server, peer)]
        bits_per_s = min((end.bits_per_s for end in ends if end.bits_per_s), default=0.0)
        delay_s = max(end.delay_s for end in ends)
        if peer != server and (bits_per_s or delay_s):
            links[peer] = {"BytesPerSecond": bits_per_s / 8, "DelaySeconds": delay_s}
    return links


def expand_servers(words: Iterable[str], servers: Sequence[str]) -> list[str]:
    """Replace ``server`` and ``servers`` with the names of all servers, unless one of them has that name."""
    names: list[str] = []
    for word in words:
        names += servers if word in ("server", "servers") and word not in servers else [word]
    return names


def can_write_within(
    wait_s: float, slow: Mapping[str, Slowness], servers: Collection[str], connected: Collection[str]
) -> bool:
    """Whether a quorum of the servers is connected, with disks that can store a write within this time."""
    stalled = {name for name, slowness in slow.items() if slowness.disk_s >= wait_s}
    writers = set(servers).intersection(connected) - stalled
    return 2 * len(writers) > len(servers)
