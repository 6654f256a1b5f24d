"""Snapshots of the state: written in small chunks while commands are being applied, read back into fresh tables.

Format 2 is a sequence of MessagePack chunks: ``["lictor-state", {"format", "index", "clock_us", …}]``, then
``[table, [row, …]]`` for each table in order, with up to `CHUNK_BYTES` of rows per chunk (or one larger row), then
``["end", {"rows": count}]``. A row is in its table's packed form. Format 1 can still be read. Its deduplication table
(``requests``) has no command fingerprints.

A snapshot must show the state at one index, while writes continue. Suppose that a write replaces a key that the
snapshot has not reached yet. The write saves the old row, and the snapshot later uses that saved row. Rows are
immutable, so nothing has to be copied. The snapshot runs in short slices between other work.

The usual alternative is to fork the process. That is unsafe with threads, can double memory use, and pauses the
event loop.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from raftstate.errors import SnapshotDamaged
from raftstate.model.rows.acl import Token
from raftstate.model.rows.certificates import CAConfig, CARoot, ExternalCaState
from raftstate.model.rows.cluster_keys import KeyState
from raftstate.model.rows.kv import KVEntry
from raftstate.state.acl_tables import Tokens
from raftstate.state.cluster_keys import KeyStates
from raftstate.state.families import family_tables
from raftstate.state.free_store import free_store
from raftstate.state.kv_tables import Entries
from raftstate.state.recent import RemovedProxy
from raftstate.state.removed_proxies import draining_proxies
from raftstate.state.setting_tables import CA_CONFIG, CARoots, ExternalCas
from raftstate.state.store import Store
from raftstate.state.table import Table, TableCursor

FORMAT = 2
READABLE_FORMATS = (1, 2)
CHUNK_BYTES = 48 * 1024
CHUNK_ROWS = 500
REMOVED_PROXIES_BYTES_MAX = 4 << 20
"""Their size in the header, which must fit in one frame between servers. Only unusually long names reach it."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])


class _Header(msgspec.Struct, frozen=True):
    format: int
    index: int
    clock_us: int
    offset: int = 0
    removed_proxies: tuple[RemovedProxy, ...] = ()
    """The latest first."""


class _End(msgspec.Struct, frozen=True):
    rows: int


_header_decoder = msgspec.msgpack.Decoder(_Header)
_end_decoder = msgspec.msgpack.Decoder(_End)
_config_decoder = msgspec.msgpack.Decoder(CAConfig)
_rows_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])


class Snapshot:
    """The state at the time this object was created. Iterate once for the chunks, then close it or use ``with``."""

    def __init__(self, store: Store) -> None:
        self.index = store.index
        removed_proxies = tuple(_fitting(draining_proxies(store, store.clock_us)))
        self._header = _Header(FORMAT, store.index, store.clock_us, store.offset, removed_proxies)
        self._cursors: list[TableCursor[Any, Any]] = [table.cursor() for table in store.tables()]

    def __iter__(self) -> Iterator[bytes]:
        yield _encoder.encode(("lictor-state", self._header))
        count = 0
        for cursor in self._cursors:
            name, pack = cursor.table.name, cursor.table.pack
            rows: list[msgspec.Raw] = []
            size = 0
            for key, row in cursor:
                data = _encoder.encode(pack(key, row))
                if rows and (size + len(data) > CHUNK_BYTES or len(rows) >= CHUNK_ROWS):
                    yield _encoder.encode((name, rows))
                    rows, size = [], 0
                rows.append(msgspec.Raw(data))
                size += len(data)
                count += 1
            if rows:
                yield _encoder.encode((name, rows))
            cursor.close()
        yield _encoder.encode(("end", _End(count)))

    def close(self) -> None:
        """Release the rows kept for this snapshot, so that writes no longer pay for copy-on-write."""
        for cursor in self._cursors:
            cursor.close()

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _fitting(proxies: Iterator[RemovedProxy]) -> Iterator[RemovedProxy]:
    size = 0
    for proxy in proxies:
        size += len(_encoder.encode(proxy))
        if size > REMOVED_PROXIES_BYTES_MAX:
            return
        yield proxy


class Restorer:
    """Reads a snapshot chunk by chunk into a new store. It may run in a different thread from the queries.

    `feed` and `finish` raise SnapshotDamaged.
    """

    def __init__(self, install: Callable[[Store, int | None, bytes], Store]) -> None:
        """``install`` receives the complete new store, and returns the old one."""
        self._install, self._restored = install, Store(family_tables())
        self._tables = {table.name: table for table in self._restored.tables()}
        self._header: _Header | None = None
        self._count = 0
        self._ended = self._checked = False

    def feed(self, chunk: bytes) -> None:
        """Read one chunk."""
        try:
            name, body = _decoder.decode(chunk)
            if self._header is None:
                self._read_header(name, body)
            elif self._ended:
                raise _damaged("data follows its end marker")
            elif name == "end":
                if _end_decoder.decode(body).rows != self._count:
                    raise _damaged("rows are missing")
                self._ended = True
            else:
                self._read_rows(name, body)
        except (TypeError, KeyError, ValueError, RecursionError) as error:
            raise _damaged(f"a chunk cannot be read ({error})") from error

    def _read_header(self, name: str, body: msgspec.Raw) -> None:
        if name != "lictor-state":
            raise _damaged("it has no state snapshot header")
        header = _header_decoder.decode(body)
        if header.format not in READABLE_FORMATS:
            raise _damaged(f"its format is {header.format}, and this version reads {FORMAT}: use a newer version")
        self._header = header
        self._restored.index = header.index
        self._restored.clock_us = header.clock_us
        self._restored.offset = header.offset
        for proxy in reversed(header.removed_proxies):
            self._restored.recent.record_removal(proxy)

    def _read_rows(self, name: str, body: msgspec.Raw) -> None:
        table = self._tables.get(name)
        if table is None:
            raise _damaged(
                f"it contains the table {name!r}, which this version does not support: use a newer version"
            )
        for data in _rows_decoder.decode(body):
            key, row = table.unpack(data)
            table.put(key, row)
            self._count += 1
        self._restored.undo_log.clear()

    @property
    def store(self) -> Store:
        """The store read so far. It must not be modified."""
        return self._restored

    def check(self) -> None:
        """Raise SnapshotDamaged unless the snapshot is complete. Slow work happens here, so that `finish` is fast."""
        if self._header is None or not self._ended:
            raise _damaged("it ends early")
        if self._checked:
            return
        self._checked = True
        # A snapshot taken during writes lists removed rows last. Restore the order, so that the oldest expire first.
        requests = self._restored.requests.rows
        rows = list(requests.values())
        sorted_rows = sorted(rows, key=lambda request: request.index)
        if sorted_rows != rows:
            requests.clear()
            requests.update((request.request_id, request) for request in sorted_rows)

    def discard(self) -> None:
        """Free a state that was read only for inspection. This is slow, so call it in a thread."""
        store, self._restored = self._restored, Store(())
        self._tables = {}
        free_store(store)

    def finish(self, at: int | None = None, note: bytes = b"") -> Store:
        """Install the state and return the old one, to be freed by `raftstate.state.free_store`.

        The caller must then wake every watcher.

        ``at`` is the log index at which a backup replaces the state. Omit it for a snapshot of this cluster's own
        log. ``note`` is for the state machine's observer.
        """
        self.check()
        return self._install(self._restored, at, note)


def tokens_in(chunk: bytes) -> list[Token]:
    """Return the ACL tokens in a chunk of a snapshot; none if the chunk is malformed."""
    return rows_of(Tokens, chunk)


def key_states_in(chunk: bytes) -> list[KeyState]:
    """Return the state of the key ring, if it is in this chunk of a snapshot."""
    return rows_of(KeyStates, chunk)


def entries_in(chunk: bytes) -> list[KVEntry]:
    """Return the KV entries in a chunk of a snapshot."""
    return rows_of(Entries, chunk)


def ca_rows_in(chunk: bytes) -> list[CARoot | ExternalCaState]:
    """Return the roots or the state of the external CA in a chunk of a snapshot."""
    return rows_of(CARoots, chunk) + rows_of(ExternalCas, chunk)


def rows_of(table: type[Table[Any, Any]], chunk: bytes) -> list[Any]:
    """Return a table's rows in a chunk of a snapshot; none if the chunk is malformed."""
    try:
        name, body = _decoder.decode(chunk)
        rows = _rows_decoder.decode(body) if name == table.name else []
        return [msgspec.msgpack.decode(row, type=table.row_type) for row in rows]
    except ValueError, RecursionError:
        return []


def trust_domain_in(chunk: bytes) -> str:
    """Return the trust domain in a chunk of a snapshot; empty if the chunk has none or is malformed."""
    try:
        name, body = _decoder.decode(chunk)
        if name != CA_CONFIG:
            return ""
        return next((_config_decoder.decode(row).trust_domain for row in _rows_decoder.decode(body)), "")
    except ValueError, RecursionError:
        return ""


def index_in(chunk: bytes) -> int:
    """Return the state's index, which its rows' indexes compare with; 0 unless the chunk is the header."""
    try:
        name, body = _decoder.decode(chunk)
        return _header_decoder.decode(body).index if name == "lictor-state" else 0
    except ValueError, RecursionError:
        return 0


def rows_in(chunk: bytes) -> tuple[str, int]:
    """Return a chunk's table name and row count. The count is 0 for a header, end marker or malformed chunk."""
    try:
        name, body = _decoder.decode(chunk)
        return name, 0 if name in ("lictor-state", "end") else len(_rows_decoder.decode(body))
    except ValueError, RecursionError:
        return "", 0


def _damaged(what: str) -> SnapshotDamaged:
    return SnapshotDamaged(
        "snapshot of the state", what, advice="use another snapshot, or rejoin from a healthy peer"
    )
