"""Reads a snapshot of the running Consul. It is kept in memory only, because it has the CA's key and all tokens."""

import base64
import io
import tarfile
import time
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgpack
import msgspec

from node.api.client.client import ApiClient
from node.api.client.errors import Rejected
from node.migration.errors import MigrationError
from node.migration.importing import archive
from raftstate.backoff import Backoff
from raftstate.model.rows.catalog import SERF_HEALTH
from raftstate.model.rows.kv import BEHAVIOR_RELEASE, KVEntry, ServiceCheck, Session
from raftstate.model.rows.migration import LICTOR_HEALTH
from raftstate.state.sessions import LOCK_DELAY_NS_MAX

TOMBSTONE = 5
CA_PROVIDER_STATE = 14
TIMEOUT_S = 120.0
RETRIES = 5


class UnreadableSnapshot(MigrationError):
    """The archive is truncated or damaged."""


@dataclass(repr=False)
class ConsulSnapshot:
    """The parts of a snapshot that the mirror does not read through the API."""

    index: int
    entries: dict[str, KVEntry] = field(default_factory=dict)
    sessions: list[Session] = field(default_factory=list)
    deleted_keys: list[str] = field(default_factory=list)
    """The keys that were deleted recently."""
    ca_keys: list[bytes] = field(default_factory=list)


def take_snapshot(consul: ApiClient) -> ConsulSnapshot:
    """Return a snapshot with every write that Consul has acknowledged. Raises UserFacingError.

    A follower fetches the snapshot from its leader over a separate connection, which is sometimes reset even in a
    healthy cluster. It then responds with an error or a truncated archive, and the request is repeated.
    """
    backoff = Backoff(0.05, 0.5)
    while backoff.retries < RETRIES:
        with suppress(Rejected, UnreadableSnapshot):
            return _download(consul)
        time.sleep(backoff.next_s())
    return _download(consul)


def _download(consul: ApiClient) -> ConsulSnapshot:
    response = consul.snapshots.download_whole(takes_s=TIMEOUT_S)
    try:
        snapshot = ConsulSnapshot(int(response.headers["X-Consul-Index"]))
        with tarfile.open(fileobj=io.BytesIO(response.body)) as files:
            state = archive.verified_state(files)
        for kind, record in archive.records(state):
            _add(snapshot, kind, record)
    except (OSError, EOFError, zlib.error, tarfile.TarError, msgpack.UnpackException, ValueError, KeyError) as error:
        raise UnreadableSnapshot(f"cannot read Consul's snapshot: {type(error).__name__}: {error}") from None
    return snapshot


def read_keys_and_sessions(consul: ApiClient) -> ConsulSnapshot:
    """Return these parts of a snapshot, from the API, which does not reveal the CA's key. Raises UserFacingError."""
    keys = consul.kv.entries("", recurse=True).send(accepted=(404,), takes_s=TIMEOUT_S)
    snapshot = ConsulSnapshot(int(keys.headers.get("X-Consul-Index", 0)))
    for row in keys.json() if keys.status == 200 else ():
        _add(snapshot, archive.KEY, _record(row) | {b"Value": base64.b64decode(row["Value"] or "")})
    for session in consul.sessions.all().fetch():
        _add(snapshot, archive.SESSION, _record(session))
    return snapshot


def _record(value: Any) -> Any:
    """Return a JSON value as a snapshot has it, with bytes for strings."""
    if isinstance(value, dict):
        return {_record(name): _record(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(_record, value))
    return value.encode() if isinstance(value, str) else value


def _add(snapshot: ConsulSnapshot, kind: int, record: Any) -> None:
    if kind == archive.KEY:
        entry = _entry(record)
        snapshot.entries[entry.key] = entry
    elif kind == archive.SESSION:
        snapshot.sessions.append(_session(record))
    elif kind == TOMBSTONE:
        snapshot.deleted_keys.append(record[b"Key"].decode(errors="replace"))
    elif kind == CA_PROVIDER_STATE and record.get(b"PrivateKey"):
        snapshot.ca_keys.append(record[b"PrivateKey"])


def _text(record: Any, name: bytes) -> str:
    return bytes(record.get(name) or b"").decode()


def _entry(record: Any) -> KVEntry:
    return KVEntry(
        lock_index=record[b"LockIndex"],
        key=_text(record, b"Key"),
        flags=record[b"Flags"],
        value=record[b"Value"] or None,
        session=_text(record, b"Session") or msgspec.UNSET,
        create_index=record[b"CreateIndex"],
        modify_index=record[b"ModifyIndex"],
    )


def _session(record: Any) -> Session:
    checks = [check.decode() for name in (b"NodeChecks", b"Checks") for check in record.get(name) or ()]
    return Session(
        id=_text(record, b"ID"),
        node=_text(record, b"Node"),
        name=_text(record, b"Name"),
        lock_delay=min(record[b"LockDelay"], LOCK_DELAY_NS_MAX),
        behavior=_text(record, b"Behavior") or BEHAVIOR_RELEASE,
        ttl=_text(record, b"TTL"),
        node_checks=tuple(SERF_HEALTH if check == LICTOR_HEALTH else check for check in checks),
        service_checks=tuple(ServiceCheck(_text(check, b"ID")) for check in record.get(b"ServiceChecks") or ()),
        create_index=record[b"CreateIndex"],
        modify_index=record[b"ModifyIndex"],
    )
