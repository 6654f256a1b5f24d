"""The entries and intentions for a question about a few services, whose number does not grow with the others."""

from collections.abc import Iterable

from raftstate.entries.affected import REFERRING_KINDS, references_in
from raftstate.entries.kinds.request_limits import REQUEST_LIMITS
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.name_case import name_key
from raftstate.state.changes import WatchKey
from raftstate.state.config_entries import entry_response
from raftstate.state.intentions import in_order
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import ConfigEntries
from raftstate.state.store import Store

_SERVICE_KINDS = REFERRING_KINDS | {SERVICE_DEFAULTS.name, REQUEST_LIMITS.name}
"""The kinds of entries that belong to the service or gateway that they are named after."""


def entries(store: Store, services: list[str]) -> ReadResult:
    """Like ``config.list``, without the entries of unrelated services.

    Services are related if a chain of references joins them, in either direction. Any call may be to an external
    service's ``Destination``, so those entries are always included.
    """
    table = store.config_entries
    rows = dict(table.with_destination.get(SERVICE_DEFAULTS.name, {}))
    for kind in table.by_kind.keys() - _SERVICE_KINDS:
        rows |= table.by_kind[kind]
    for name in _related(table, (*services, WILDCARD)):
        rows |= table.by_name.get(name, {})
    return store.result([entry_response(store, rows[key]) for key in sorted(rows)], ("config-all",))


def _related(table: ConfigEntries, services: Iterable[str]) -> set[str]:
    names = set(map(name_key, services))
    pending = list(names)
    while pending:
        name = pending.pop()
        neighbors = [referrer for _, referrer in table.by_reference.get(name, ())]
        for row in table.by_name.get(name, {}).values():
            neighbors += references_in(row.kind, row.entry)
        new = set(map(name_key, neighbors)) - names
        names |= new
        pending += new
    return names


def intentions(store: Store, services: list[str]) -> ReadResult:
    """Like ``intentions.list``: those to every service, and those that name one of these or its instances."""
    keys: list[WatchKey] = [("intention-destination", WILDCARD)]
    for name in set(map(name_key, services)) - {WILDCARD}:
        for family in ("intention-source", "intention-destination"):
            keys += ((family, name), (family, name, WILDCARD))
    groups = store.intentions.by_folded_watch
    rows = {row_key: row for key in keys for row_key, row in groups.get(key, {}).items()}
    return store.result(in_order(rows.values()), ("intentions",))
