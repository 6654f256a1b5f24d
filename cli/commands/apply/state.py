"""Reads a cluster's current state for ``lictor apply`` and ``lictor export``, as one `Row` for each object."""

import dataclasses
import itertools
import re
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from cli.api.client import Api
from cli.commands.apply.entry_jwt import entry_jwts, few_destinations
from cli.errors import NoAgent, OutcomeUnknown, Rejected, UserFacingError
from cli.terminal.output import note
from node.api.client.errors import Busy
from node.api.client.subjects.catalog import TXN_BYTES_MAX, TXN_KEYS_MAX
from node.api.desired_state.durations import warn_missing_units
from node.api.desired_state.plan import folder_of
from node.api.desired_state.rows import (
    INTENTION,
    KEY,
    POLICY,
    ROLE,
    DesiredState,
    Row,
    entry_from_api,
    intention_from_api,
    is_builtin,
    key_from_api,
    policy_from_api,
    role_from_api,
)
from raftstate.entries import INTENTIONS, stored_kinds
from raftstate.entries.key_material import sanitized, without_private_keys
from raftstate.model.reason_codes import UNKNOWN_KIND

FIRST_READ_KEYS = 8


def current_rows(api: Api, desired: DesiredState, *, prune: bool) -> list[Row]:
    """Return the rows in the cluster that applying the files may change."""
    rows: list[Row] = []
    if INTENTION in desired.kinds:
        rows += intentions(api, few_destinations(desired, prune=prune))
    if desired.kinds & set(stored_kinds()):
        rows += entries(api)
    if POLICY in desired.kinds:
        rows += policies(api, None if prune else {row.name for row in desired.rows if row.kind == POLICY})
    if ROLE in desired.kinds:
        rows += roles(api)
    if KEY in desired.kinds:
        sizes = {row.name: _value_size(row) for row in desired.rows if row.kind == KEY}
        if prune:
            for folder in {folder_of(name) for name in sizes}:
                sizes |= {name: 0 for name in _names_in(api, folder) if not name.endswith("/") and name not in sizes}
        rows += keys(api, sizes)
    return list(map(without_pasted_keys, rows))


class StoredRows:
    """Looks rows up in the cluster. Each kind is read once, when it is first needed."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._kinds: dict[str, dict[str, Row]] = {}

    def has(self, row: Row) -> bool:
        """Return whether the cluster has exactly this row."""
        if row.kind not in self._kinds:
            reader = _READERS.get(row.kind)
            try:
                rows = list(reader(self._api) if reader else _entries_of_kind(self._api, row.kind))
            except UserFacingError:
                rows = []  # report errors in the file first; `current_rows` raises this error later
            self._kinds[row.kind] = {item.name: item for item in rows}
        return self._kinds[row.kind].get(row.name) == row


def intentions(api: Api, services: Collection[str] = ()) -> Iterator[Row]:
    """Yield the intentions by destination and source. With ``services``, those to others may be omitted."""
    read = api.intentions.to_services(services) if services else api.intentions.all()
    rows = map(intention_from_api, read.rows())
    yield from sorted(rows, key=lambda row: row.name.split(" => ")[::-1])


def entries(api: Api) -> Iterator[Row]:
    """Yield the configuration entries."""
    for kind in stored_kinds():
        yield from _entries_of_kind(api, kind)


def _entries_of_kind(api: Api, kind: str) -> Iterator[Row]:
    """Yield the entries of one kind; none if the agent, such as Consul, does not know the kind."""
    try:
        stored_entries = api.config.entries(kind).rows()
    except Rejected as error:
        if error.status == 400 and error.reason == UNKNOWN_KIND:
            return
        raise
    for entry in stored_entries:
        row = entry_from_api(entry)
        if any(value != entry[name] for name, value in row.fields.items()):  # a duration has got its unit
            warn_missing_units(kind, entry)
        yield row


def policies(api: Api, names: Collection[str] | None = None) -> Iterator[Row]:
    """Yield the policies that are not built in, optionally only those with the given names."""
    for row in api.acl.policies.all().rows():
        if not is_builtin(row) and (names is None or row["Name"] in names):
            yield policy_from_api(api.acl.policies.by_id(row["ID"]).fetch())


def roles(api: Api) -> Iterator[Row]:
    """Yield the roles."""
    yield from map(role_from_api, api.acl.roles.all().rows())


def keys(api: Api, sizes: Mapping[str, int]) -> Iterator[Row]:
    """Yield keys in order, skipping those that do not exist. ``sizes`` has the expected size of each value.

    The stored values may be larger, so the transactions begin small, and follow the sizes that they find.
    """
    pending = deque(sorted(sizes))
    count_max = FIRST_READ_KEYS
    while pending:
        names = [pending.popleft()]
        size = sizes[names[0]]
        while pending and len(names) < count_max and size + sizes[pending[0]] <= TXN_BYTES_MAX:
            size += sizes[pending[0]]
            names.append(pending.popleft())
        rows = _keys_together(api, names) if len(names) > 1 else list(_each_key(api, names))
        if rows is None:
            yield from _each_key(api, [*names, *pending])
            return
        yield from rows
        fitting = TXN_BYTES_MAX * len(names) // (1 + sum(map(_value_size, rows)))
        count_max = min(TXN_KEYS_MAX, 4 * count_max, max(fitting, 1))


def _value_size(key: Row) -> int:
    return len(key.name) + len(key.fields.get("Base64") or key.fields.get("Value", ""))


def _keys_together(api: Api, names: list[str]) -> list[Row] | None:
    """Read keys in a transaction; None if that fails. Proxies, rate limits and retries take it for a write."""
    try:
        outcome: Any = api.catalog.read_keys(names)
    except Rejected, NoAgent, Busy, OutcomeUnknown:
        return None  # if a key is at fault, its own read tells why
    return [key_from_api(item["KV"]) for item in outcome["Results"] if item["KV"]["ModifyIndex"]]


def _each_key(api: Api, names: Iterable[str]) -> Iterator[Row]:
    for name in names:
        prefix = _addressable_prefix(name)
        rows = api.kv.entries(prefix, recurse=prefix != name, verbatim=True).find()
        yield from (key_from_api(row) for row in rows or () if row["Key"] == name)


def _names_in(api: Api, folder: str) -> list[str]:
    """Return the names of the keys directly in a folder."""
    prefix = _addressable_prefix(folder)
    response = api.kv.keys(prefix, "/" if prefix == folder else None, verbatim=True).send(accepted=(404,))
    api.report_filtered(response, is_empty=False)
    return [name for name in (response.json() if response.body else ()) if folder_of(name) == folder]


def _addressable_prefix(key: str) -> str:
    """Return a key up to its first control character. Transactions can write such keys, but URLs cannot name them."""
    return re.split(r"[\x00-\x1f\x7f]", key, maxsplit=1)[0]


def all_keys(api: Api) -> Iterator[Row]:
    """Yield all keys."""
    yield from map(key_from_api, api.kv.entries("", recurse=True).rows(allow_404=True))


def export_rows(api: Api, kinds: Collection[str]) -> list[Row]:
    """Return all rows of the given `EXPORTED` kinds, or of every kind if none is given.

    With ACLs disabled there are no policies or roles, which is an error only if they were requested explicitly.
    """
    rows: list[Any] = []
    for name, reader in EXPORTED.items():
        if kinds and name not in kinds:
            continue
        try:
            rows += reader(api)
        except Rejected as error:
            if kinds or error.status != 401:
                raise
    return list(map(without_pasted_keys, rows))


def without_pasted_keys(row: Row) -> Row:
    """Remove the private keys that Consul returns in an entry or intention, and warn about them."""
    if row.kind in (KEY, POLICY, ROLE, INTENTIONS) or without_private_keys(row.fields) == row.fields:
        return row
    note(f"Warning: {row.kind} {row.name!r} contains a private key, which is omitted here. Replace that key")
    return dataclasses.replace(row, fields=sanitized(row.kind, row.fields))


_READERS: dict[str, Callable[[Api], Iterable[Row]]] = {
    INTENTION: intentions,
    INTENTIONS: entry_jwts,
    POLICY: policies,
    ROLE: roles,
}
EXPORTED: dict[str, Callable[[Api], Iterator[Row]]] = {
    "intentions": lambda api: itertools.chain(intentions(api), entry_jwts(api)),
    "config": entries,
    "policies": policies,
    "roles": roles,
    "kv": all_keys,
}
"""The reader for each kind that ``lictor export`` accepts."""
