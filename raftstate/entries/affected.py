"""Finds the services whose plans (discovery chains) a change affects, and checks that they still compile. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.compiler import compile_plan
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.entries.kinds.request_tests import REQUEST_TESTS
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.entries.kinds.service_router import SERVICE_ROUTER
from raftstate.entries.kinds.service_splitter import SERVICE_SPLITTER
from raftstate.entries.schema import BadEntry
from raftstate.model.levels import LEVEL
from raftstate.model.values.keyed_changes import with_items
from raftstate.model.values.name_case import name_key

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
Changes = Mapping[tuple[str, str], Mapping[str, Any] | None]
_CHAIN_KINDS = (SERVICE_ROUTER.name, SERVICE_SPLITTER.name, SERVICE_RESOLVER.name)
"""The kinds of entries that define the routing of the service that they are named after."""
REFERRING_KINDS = frozenset((*_CHAIN_KINDS, REQUEST_TESTS.name))
"""The kinds of entries that a change to another service's entries can make invalid."""


def references_in(kind: str, entry: Mapping[str, Any] | None) -> Iterator[str]:
    """Yield the services on which an entry's validity depends."""
    if entry is not None and kind in REFERRING_KINDS:
        yield from KINDS[kind].references(entry)


def references_of(changes: Changes) -> list[str]:
    """Return the services on which the validity of these entries depends."""
    return [name for (kind, _), entry in changes.items() for name in references_in(kind, entry)]


def apply_changes(changes: Changes, entries: Entries) -> Entries:
    """Return the entries as they are after the changes."""
    if isinstance(entries, AnyCaseEntries):
        return AnyCaseEntries(apply_changes(changes, entries.exact))
    return with_items(dict(entries), changes)


def affected_by(changes: Changes, entries: Entries) -> list[str]:
    """Return the sorted services whose plans the changes may affect. A value of None deletes the entry."""
    new_entries = apply_changes(changes, entries)
    if any(kind == PROXY_DEFAULTS.name for kind, _ in changes):
        return sorted({entry_name for entry_kind, entry_name in new_entries if entry_kind in _CHAIN_KINDS})
    affected = {name for kind, name in changes if kind in (*_CHAIN_KINDS, SERVICE_DEFAULTS.name)}
    if not affected:
        return []
    key_of = name_key if isinstance(entries, AnyCaseEntries) else str
    referrers: dict[str, set[str]] = {}
    for (entry_kind, entry_name), item in new_entries.items():
        if entry_kind in _CHAIN_KINDS:
            for service in (entry_name, *KINDS[entry_kind].references(item)):
                referrers.setdefault(key_of(service), set()).add(entry_name)
    pending = list(affected)
    while pending:
        for service in referrers.get(key_of(pending.pop()), ()):
            if service not in affected:
                affected.add(service)
                pending.append(service)
    return sorted(affected)


def combined_problem(changes: Changes, entries: Entries, datacenter: str, *, level: int = LEVEL) -> str:
    """Return why the changes, applied together, would break a plan that compiles now; empty if they would not.

    In ``changes``, None deletes an entry. A plan that is already broken may stay broken, so that it can be fixed in
    several steps. ``level``: see `compile_plan`.
    """
    after = apply_changes(changes, entries)
    for service in affected_by(changes, entries):
        problem = _problem(service, after, datacenter, level)
        if problem and not _problem(service, entries, datacenter, level):
            return f"{problem} (this would break the routing of {service!r})"
    return ""


def _problem(service: str, entries: Entries, datacenter: str, level: int) -> str:
    def lookup(kind: str, name: str) -> Mapping[str, Any] | None:
        return entries.get((kind, name))

    try:
        compile_plan(service, lookup, datacenter, level=level)
    except BadEntry as error:
        return str(error)
    return ""
