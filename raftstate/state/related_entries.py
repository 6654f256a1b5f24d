"""The configuration entries that a write can affect, and those that they depend on.

The checks of a write (`raftstate.entries.affected`, `raftstate.entries.plan_limits`, and those of protocols) take a
mapping of entries. Given only these, they must reach the same verdict as with all, or replicas of different releases
would diverge. ``tests/property/test_related_entries.py`` checks that. All spellings of a name are included.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from raftstate.entries.affected import REFERRING_KINDS, references_in
from raftstate.entries.any_case import EntryKey
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.entries.kinds.request_tests import REQUEST_TESTS
from raftstate.entries.kinds.service_router import SERVICE_ROUTER
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.model.values.name_case import name_key
from raftstate.state.levels import has_default
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import ConfigEntries, ConfigEntry
from raftstate.state.store import Store

_ALWAYS_RELATED = ("global", "mesh", WILDCARD)
"""The names of ``proxy-defaults`` and ``mesh``, and the one that `references_in` skips."""
_FOLLOWED_KINDS = REFERRING_KINDS - {SERVICE_ROUTER.name, REQUEST_TESTS.name}
"""The references of the other kinds matter only to the service that the entry is named after."""


def related_entries(
    store: Store, changed: Iterable[EntryKey], services: Iterable[str] = ()
) -> dict[EntryKey, dict[str, Any]]:
    """Return the stored entries that are related to changed ones.

    ``services``: further names whose entries are needed, such as those to which the new entries refer.
    """
    table = store.config_entries
    return {(row.kind, row.name): row.entry for row in _related_rows(table, _affected(table, changed), services)}


def related_names(
    store: Store, changed: Iterable[EntryKey], services: Iterable[str] = ()
) -> tuple[set[str], set[str]]:
    """Return the keys of the names that changes affect, and of all names whose entries are `related_entries`.

    Both include names without an entry. Writing one would change the result too.
    """
    table = store.config_entries
    changed = list(changed)
    affected = _affected(table, changed) | {name_key(name) for _, name in changed}
    services = list(services)
    read = {*affected, *map(name_key, services), *_ALWAYS_RELATED}
    for row in _related_rows(table, affected, services):
        read.add(name_key(row.name))
        read.update(map(name_key, references_in(row.kind, row.entry)))
    return affected, read


def _affected(table: ConfigEntries, changed: Iterable[EntryKey]) -> set[str]:
    """Return the keys of the changed names, and of all names whose entries refer to them."""
    changed = list(changed)
    kinds = {kind for kind, _ in changed}
    if PROXY_DEFAULTS.name in kinds:
        return set(table.by_name)
    if TERMINATING_GATEWAY.name in kinds:  # it limits the tests of its services
        changed += table.by_kind.get(REQUEST_TESTS.name, ())
    names = {name_key(name) for _, name in changed}
    pending = list(names)
    while pending:
        referrers = {name_key(name) for _, name in table.by_reference.get(pending.pop(), ())} - names
        names |= referrers
        pending += referrers
    return names


def _related_rows(table: ConfigEntries, affected: set[str], services: Iterable[str]) -> Iterator[ConfigEntry]:
    if table.by_name.keys() <= affected:
        yield from table.rows.values()
        return
    starts = {*affected, *map(name_key, services)}
    seen = {*starts, *_ALWAYS_RELATED}
    pending = list(seen)
    while pending:
        name = pending.pop()
        for row in table.by_name.get(name, {}).values():
            yield row
            if row.kind == REQUEST_TESTS.name:
                yield from table.by_external.get(name, {}).values()
            if name in starts or row.kind in _FOLLOWED_KINDS:
                targets = set(map(name_key, references_in(row.kind, row.entry))) - seen
                seen |= targets
                pending += targets


def related(store: Store, changed: list[tuple[str, str]], services: list[str]) -> ReadResult:
    """What the protocols of a write are checked against: the `related_entries`, and the intentions that need HTTP."""
    table = store.config_entries
    keys = [(kind, name) for kind, name in changed]
    affected = _affected(table, keys)
    rows = {(row.kind, row.name): row for row in _related_rows(table, affected, services)}
    for kind, name in keys:
        if kind == REQUEST_TESTS.name:  # it may be new
            rows |= table.by_external.get(name_key(name), {})
    entries = [{"Kind": row.kind, "Name": row.name, **table.readable(row)} for row in rows.values()]
    intentions = store.intentions.needing_http
    names = (
        intentions if any(kind == PROXY_DEFAULTS.name for kind, _ in keys) else {*affected, *map(name_key, services)}
    )
    destinations = {
        row.id: row.destination_service or row.destination_name
        for name in names
        for row in intentions.get(name, {}).values()
    }
    value = {"Entries": entries, "HttpIntentions": destinations, "IgnoresCase": has_default(store, NAMES_IGNORE_CASE)}
    return store.result(value, ("config-all",), ("intentions",))
