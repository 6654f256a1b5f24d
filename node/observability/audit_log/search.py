"""Finds records in a server's files, and merges those of several servers.

``service-intentions/NAME`` also finds the intentions to that service, and ``intention/SOURCE/NAME`` also finds the
denied, failed and unchanged writes of that entry.
"""

import time
from collections.abc import Generator, Iterable
from contextlib import closing
from datetime import datetime

import msgspec

from node.backend.protocol.audit_log_rpcs import RESTORE, START, WRITE, Actor, ListAuditLog, Listing, Record
from node.observability.audit_log.chain import NEW, View, blocks_backwards, parse
from node.observability.audit_log.objects import entry_of

BYTES_MAX = 16 * 1024 * 1024
SEARCH_S = 15.0
PAUSE_S = 0.001
DISORDER_S = 600.0
"""How far a record's time may be behind that of an earlier line, because clocks differ and reports are delayed."""
_ENTRY = "service-intentions/"
_RESTORE = f'"Type":"{RESTORE}"'.encode()
_NEW_CHAIN = f'"Type":"{START}","Reason":"{NEW}"'.encode()


def time_of(record: Record) -> float:
    """Return a record's time in seconds since the epoch; 0 if it has none."""
    try:
        return datetime.fromisoformat(record.time).timestamp()
    except ValueError:
        return 0.0


def begins_chain(first_line: bytes) -> bool:
    """Whether the files before this one belong to another cluster or an earlier data directory."""
    return _NEW_CHAIN in first_line[:200]


def search(view: View, query: ListAuditLog) -> Listing:
    """Return the newest matching records, and close the view. It blocks, and raises OSError."""
    texts = query.objects or (query.prefix or query.actor or query.type or query.outcome,)
    needles = [msgspec.json.encode(text)[1:-1] for text in texts]
    entries = {id for id in map(entry_of, query.objects) if id.startswith(_ENTRY) and not query.exact}
    # The names of an entry and of its intentions end alike.
    needles += (msgspec.json.encode("/" + id.removeprefix(_ENTRY))[1:] for id in entries)
    if query.objects or query.prefix:
        needles.append(_RESTORE)
    records: list[Record] = []
    size = 0
    deadline = time.monotonic() + SEARCH_S
    with closing(view), closing(_blocks(view)) as blocks:
        for block in blocks:
            if time.monotonic() > deadline:
                return Listing(records, more=True)
            first = parse(block[: block.find(b"\n")])
            first_s = time_of(first) if first is not None and first.type != START else 0.0
            is_too_new = query.until and first_s > query.until + DISORDER_S
            if not is_too_new and (found := [needle for needle in needles if needle in block]):
                for line in reversed(block.split(b"\n")):
                    if any(needle in line for needle in found) and (record := _match(parse(line), query, entries)):
                        if len(records) >= query.limit or size > BYTES_MAX:
                            return Listing(records, more=True)
                        records.append(record)
                        size += len(line)
            if 0 < first_s < query.since - DISORDER_S:
                break
            time.sleep(PAUSE_S)  # releases the GIL to the event loop
    return Listing(records)


def _blocks(view: View) -> Generator[bytes]:
    with closing(view.files()) as files:
        for _, file, size in files:
            block = b""
            for block in blocks_backwards(file, size):
                yield block
            if begins_chain(block):
                return


def _match(record: Record | None, query: ListAuditLog, entries: set[str]) -> Record | None:
    """Return a record that passes the filters, with only the objects that do. A restore affects every object.

    An entry's history includes its intentions. An intention's includes the attempts to write its entry, which is one
    of ``entries``: they would have replaced or deleted it.
    """
    if record is None or record.type == START or query.type not in ("", record.type):
        return None
    if query.outcome not in ("", record.outcome) or (query.actor and not _is_actor(record.actor, query.actor)):
        return None
    if (query.since and time_of(record) < query.since) or (query.until and time_of(record) > query.until):
        return None

    def is_wanted(id: str, *, is_attempt: bool = False) -> bool:
        is_related = (not query.exact and entry_of(id) in query.objects) or (is_attempt and id in entries)
        return id.startswith(query.prefix) and (not query.objects or id in query.objects or is_related)

    record.changes = [change for change in record.changes if is_wanted(change.object)]
    record.previous = ""
    record.objects = tuple(id for id in record.objects if is_wanted(id, is_attempt=True))
    return record if record.changes or record.objects or record.type == RESTORE or is_wanted("") else None


def _is_actor(actor: Actor | None, text: str) -> bool:
    return actor is not None and (
        actor.accessor_id.startswith(text)
        or text in actor.description
        or text in actor.identity
        or text in (actor.auth_method, actor.origin, actor.node, actor.address, actor.datacenter)
    )


def merge(listings: Iterable[Listing], limit: int) -> Listing:
    """Combine listings. A write appears once, so one server's gap is filled by the others."""
    unique: dict[object, Record] = {}
    servers = []
    more = False
    complete_after = 0.0
    for listing in listings:
        servers += listing.servers
        for record in listing.records:
            is_shared = record.type in (WRITE, RESTORE)
            unique.setdefault((record.type, record.index, "" if is_shared else record.server), record)
        more = more or listing.more
        if listing.more and listing.records:  # other listings would give a wrong picture of earlier times
            complete_after = max(complete_after, min(map(time_of, listing.records)))
    records = [record for record in unique.values() if time_of(record) >= complete_after]
    records.sort(key=lambda record: (time_of(record), record.index), reverse=True)
    return Listing(records[:limit], more or len(records) > limit, servers)
