"""Divides records into streams, so that one busy writer evicts only its own. Pure.

Half of the history's size is for `TREES`. In the other half, the largest stream loses its oldest records, so a stream
that takes less than a thirteenth of that half loses nothing.
"""

from collections.abc import Mapping
from functools import lru_cache
from zlib import crc32

from node.backend.protocol.history_rpcs import EVENT_KINDS, KEY, SERVICE, UNKEPT_KINDS, WriteRecord

TREES = "keys-trees"
SERIES = "series"
EXPIRED = "expired"
"""No stream has this name. Among the evictions, it stands for what has expired from all of them."""
_FREQUENT_KEYS = "keys-frequent"
_FREQUENT = "frequent"
_CATALOG = "catalog"
_CONFIGURATION = "configuration"
_CATALOG_KINDS = EVENT_KINDS | UNKEPT_KINDS | {SERVICE}
_CONTENTS = {
    TREES: "deletions of large trees",
    SERIES: "commands that made several writes",
    _FREQUENT_KEYS: "changes of frequently written keys",
    _FREQUENT: "changes of flapping checks and other frequently changed objects",
    _CATALOG: "changes of instances, checks, canaries and tokens",
    _CONFIGURATION: "changes of intentions, entries, policies and roles",
}
FOLDER_STREAMS = 8
CHANGES_PER_HOUR = 30
"""An object that changes more often is *frequent* for the rest of the hour."""
COUNTED_MAX = 10_000


class Streams:
    """Chooses each record's stream."""

    def __init__(self) -> None:
        self._hour = ""
        self._counts: dict[str, int] = {}

    def choose(self, record: WriteRecord) -> str:
        """Return the stream for a record. A series has only one, so that eviction always takes its first write."""
        if record.number or not record.changes:
            return SERIES
        change = record.changes[0]
        if change.kind != KEY:
            if self._is_frequent(change.object + change.instance, record.time):
                return _FREQUENT
            return _CATALOG if change.kind in _CATALOG_KINDS else _CONFIGURATION
        if record.part or record.has_next_part:
            return TREES
        if self._is_frequent(change.name, record.time):
            return _FREQUENT_KEYS
        return _folder_stream(change.name[: change.name.find("/") + 1])

    def _is_frequent(self, name: str, time: str) -> bool:
        counts = self._counts
        hour = time[:13]
        if hour != self._hour or len(counts) >= COUNTED_MAX:
            self._hour = hour
            counts.clear()
        count = counts.get(name, 0) + 1
        counts[name] = count
        return count > CHANGES_PER_HOUR


@lru_cache(maxsize=256)
def _folder_stream(folder: str) -> str:
    return f"keys-{crc32(folder.encode()) % FOLDER_STREAMS}"


def has_only_keys(stream: str) -> bool:
    """Whether a search for other objects can skip a stream."""
    return stream.startswith("keys-")


def may_hold(stream: str, kind: str) -> bool:
    """Whether a stream can have changes of a kind. A transaction can take keys into any stream."""
    if kind == KEY:
        return True
    return kind in _CATALOG_KINDS if stream == _CATALOG else not has_only_keys(stream)


def is_frequent(stream: str) -> bool:
    """Whether a stream has an object's changes only after `CHANGES_PER_HOUR` of them are in another."""
    return stream in (_FREQUENT, _FREQUENT_KEYS)


def contents(stream: str) -> str:
    """Describe what a stream holds, without naming any object."""
    return _CONTENTS.get(stream, "changes of keys in the busiest folders")


def stream_to_evict(sizes: Mapping[str, int], bytes_max: int) -> str | None:
    """Return the stream that must lose its oldest records; None if all fit."""
    if sizes.get(TREES, 0) > bytes_max / 2:
        return TREES
    others = {stream: size for stream, size in sizes.items() if stream != TREES}
    return max(others, key=others.__getitem__) if sum(others.values()) > bytes_max / 2 else None
