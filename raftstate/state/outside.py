"""Terminating gateways: which of them lead to a service outside of the mesh, and to which services one leads."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from raftstate.chain.destination import place_of
from raftstate.chain.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.chain.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY, TerminatingEntry
from raftstate.model.catalog import KIND_TYPICAL
from raftstate.model.outside import GatewayLink
from raftstate.model.wire import made_from
from raftstate.state.answer import Answer
from raftstate.state.changes import WatchKey
from raftstate.state.store import Store

KIND = TERMINATING_GATEWAY.name


def gateways_to(store: Store, service: str) -> tuple[list[str], list[WatchKey]]:
    """Return the gateways whose entries name a service, or ``*`` and the service has no sidecar; and what that
    depends on."""
    watch: list[WatchKey] = [("config-kind", KIND)]
    found = []
    wanted = service.lower()
    for (_, gateway), row in sorted(store.config_entries.by_kind.get(KIND, {}).items()):
        names = {str(one.get("Name", "")).lower() for one in row.entry.get("Services") or ()}
        if gateway.lower() == wanted:
            continue  # no gateway leads to itself
        if wanted in names or (ALL in names and _is_outside(store, service)):
            found.append(gateway)
        if ALL in names:
            watch += [("service", service), ("config", SERVICE_DEFAULTS.name, service)]
    return found, watch


def _is_outside(store: Store, service: str) -> bool:
    """Whether a service is known and nothing answers for it in the mesh."""
    services = store.services
    if any(name in services.by_destination for name in services.destination_spellings.of(service)):
        return False
    for name in services.spellings.of(service):
        if any(row.kind == KIND_TYPICAL and row.port for row in services.by_name.get(name, {}).values()):
            return True
    return _has_destination(store, service)


def _has_destination(store: Store, service: str) -> bool:
    row = store.config_entries.rows.get((SERVICE_DEFAULTS.name, service))
    return row is not None and place_of(row.entry) is not None


def services_of(store: Store, gateway: str) -> Answer:
    """The services to which a gateway leads calls, as its entry says; ``*`` stands for each that has no sidecar."""
    row = store.config_entries.rows.get((KIND, gateway))
    form = msgspec.convert(store.config_entries.readable(row) if row is not None else {}, TerminatingEntry)
    named = {one.name.lower(): one for one in form.services or () if one.name != ALL}
    links = [made_from(GatewayLink, one, service=one.name) for one in named.values()]
    watch: list[WatchKey] = [("config", KIND, gateway)]
    if (others := next((one for one in form.services or () if one.name == ALL), None)) is not None:
        watch += [("services",), ("service-places",), ("config-kind", SERVICE_DEFAULTS.name)]
        links += [
            made_from(GatewayLink, others, service=name, from_wildcard=True)
            for name in _all_outside(store)
            if name.lower() not in named and name.lower() != gateway.lower()
        ]
    return store.answer(sorted(links, key=lambda link: link.service), *watch)


def _all_outside(store: Store) -> Iterator[str]:
    entries = store.config_entries.by_kind.get(SERVICE_DEFAULTS.name, {})
    known = {*store.services.by_name, *(name for _, name in entries)} - {"consul"}
    return (name for name in sorted(known) if _is_outside(store, name))
