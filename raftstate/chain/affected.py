"""Services whose plans change with configuration entries, and whether they still have one. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftstate.chain.compiler import compile_plan
from raftstate.chain.form import BadEntry
from raftstate.chain.kinds import KINDS
from raftstate.chain.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.chain.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.chain.kinds.service_router import SERVICE_ROUTER
from raftstate.chain.kinds.service_splitter import SERVICE_SPLITTER
from raftstate.model.keyed_changes import with_items

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
Changes = Mapping[tuple[str, str], Mapping[str, Any] | None]
_CHAIN = (SERVICE_ROUTER.name, SERVICE_SPLITTER.name, SERVICE_RESOLVER.name)
"""Kinds that lead the calls to the service of their entry's name."""


def changed_by(changes: Changes, entries: Entries) -> dict[tuple[str, str], Mapping[str, Any]]:
    """Return the entries as they are after the changes."""
    return with_items(dict(entries), changes)


def affected_by(changes: Changes, entries: Entries) -> list[str]:
    """Return the services, sorted, whose plan may be another after the changes; None: the entry is deleted."""
    changed = changed_by(changes, entries)
    if any(kind == PROXY_DEFAULTS.name for kind, _ in changes):
        return sorted({of for of_kind, of in changed if of_kind in _CHAIN})
    found = {name for kind, name in changes if kind in (*_CHAIN, SERVICE_DEFAULTS.name)}
    if not found:
        return []
    referrers: dict[str, set[str]] = {}
    for (of_kind, of), each in changed.items():
        if of_kind in _CHAIN:
            for service in KINDS[of_kind].references(each):
                referrers.setdefault(service, set()).add(of)
    waiting = list(found)
    while waiting:
        for service in referrers.get(waiting.pop(), ()):
            if service not in found:
                found.add(service)
                waiting.append(service)
    return sorted(found)


def problem_together(changes: Changes, entries: Entries, datacenter: str) -> str:
    """Return why the changes, made at once to these entries, would leave a service that has a plan now without one;
    empty: they do not. In ``changes`` None stands for an entry that is deleted.

    A service that has no plan now may stay without: it can be mended in several steps.
    """
    after = changed_by(changes, entries)
    for service in affected_by(changes, entries):
        if (problem := _problem(service, after, datacenter)) and not _problem(service, entries, datacenter):
            return f"{problem} (this would leave {service!r} without a way)"
    return ""


def _problem(service: str, entries: Entries, datacenter: str) -> str:
    def lookup(kind: str, name: str) -> Mapping[str, Any] | None:
        return entries.get((kind, name))

    try:
        compile_plan(service, lookup, datacenter)
    except BadEntry as error:
        return str(error)
    return ""
