"""Checks a server's hash chains, and compares the writes of several servers.

A chain reveals a careless edit. Anyone who can write the files can also recompute it, which only the other servers
reveal. They first compare one digest for each *bucket* of indexes, and then the writes in the buckets that differ.
"""

import os
import time
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from hashlib import sha256
from typing import Any

import msgspec

from node.backend.protocol.audit_log_rpcs import GAP, START, WRITE, Digests, Record, Scan
from node.observability.audit_log.chain import LINK_BYTES, MISSING, Position, View, hash_of, parse
from node.observability.audit_log.search import PAUSE_S, begins_chain
from raftstate.model.values.wording import join_names

BUCKET_SIZE = 1024
PROBLEMS_MAX = 20
LINES_PER_PAUSE = 500


class Checked(msgspec.Struct):
    """The result of reading one chain."""

    records: int = 0
    first_index: int = 0
    last_index: int = 0
    gaps: list[Record] = msgspec.field(default_factory=list)
    problems: list[str] = msgspec.field(default_factory=list)
    digests: dict[int, Any] = msgspec.field(default_factory=dict)
    """SHA-256 objects by bucket, or by index."""


def check(view: View, buckets: Collection[int] = ()) -> Checked:
    """Read a chain, and close the view. With ``buckets``, digest each write in them. Raises OSError."""
    result = Checked(first_index=view.position.index + 1, last_index=view.position.index)
    head = ""
    name = ""
    is_first = True
    with closing(view), closing(_lines(view)) as lines:
        for name, number, line in lines:
            if not number % LINES_PER_PAUSE:
                time.sleep(PAUSE_S)  # releases the GIL to the event loop
            record = parse(line)
            if (problem := _problem(record, number, head)) and len(result.problems) < PROBLEMS_MAX:
                result.problems.append(f"{name}, line {number}: {problem}")
            head = hash_of(line)
            if record is None:
                continue
            if is_first:
                result.first_index = record.index + (record.type == START)
                is_first = False
            result.records += record.type not in (START, GAP)
            if record.type == GAP:
                result.gaps.append(record)
            elif record.type == WRITE and (not buckets or record.index // BUCKET_SIZE in buckets):
                key = record.index if buckets else record.index // BUCKET_SIZE
                if key not in result.digests:
                    result.digests[key] = sha256()
                result.digests[key].update(line[:-LINK_BYTES])
    if view.position.head not in (head, Position().head):
        result.problems.append(
            f"{name}: the last records were edited or removed" if name else "the files were removed or emptied"
        )
    return result


def _problem(record: Record | None, number: int, head: str) -> str:
    if record is None:
        return "this is not a complete record"
    if record.type == START and record.reason == MISSING:
        return f"the file with the records up to {record.index} was removed or emptied"
    if number == 1 and record.type != START:
        return "the beginning of the file was removed"
    if head and record.previous != head:
        return f"the record before {record.index} was edited, or records were removed or inserted"
    return ""


def _lines(view: View) -> Generator[tuple[str, int, bytes]]:
    """Yield the file name, number and content of each line of the current chain, the oldest first."""
    names = []
    with closing(view.files()) as files:
        for name, file, _ in files:
            names.append(name)
            if begins_chain(os.pread(file.fileno(), 200, 0)):
                break
    with closing(view.files(oldest_first=True)) as files:
        for name, file, size in files:
            for number, line in enumerate(file if name in names else (), 1):
                if size <= 0:
                    break  # written since the view was taken
                size -= len(line)
                yield name, number, line.removesuffix(b"\n")


def _covers(scan: Scan, first: int, last: int) -> bool:
    """Whether a server claims to have the writes at some index in a range."""
    first = max(first, scan.first_index)
    last = min(last, scan.last_index)
    return first <= last and not any(gap.first_index <= first and last <= gap.index for gap in scan.gaps)


def differing(servers: Sequence[Digests], size: int) -> Iterator[tuple[int, Mapping[str, bytes | None]]]:
    """Yield each bucket or index, of this size, on which the servers that cover it disagree, with their digests."""
    digests = [(server.scan, dict(server.digests)) for server in servers]
    for key in sorted({key for _, by_key in digests for key in by_key}):
        found = {
            scan.status.server: by_key.get(key)
            for scan, by_key in digests
            if key in by_key or _covers(scan, key * size, (key + 1) * size - 1)
        }
        if len(set(found.values())) > 1:
            yield key, found


def describe(index: int, digests: Mapping[str, bytes | None]) -> str:
    """Describe a disagreement, naming the minority first."""
    groups: dict[bytes | None, list[str]] = {}
    for server, digest in sorted(digests.items()):
        groups.setdefault(digest, []).append(server)
    if (lacking := groups.pop(None, None)) is not None:
        having = join_names([server for group in groups.values() for server in group])
        return f"the write at index {index} is missing on {join_names(lacking)}, but is on {having}"
    first, *others = sorted(groups.values(), key=len)
    rest = join_names([server for group in others for server in group])
    return f"the write at index {index} on {join_names(first)} differs from that on {rest}"
