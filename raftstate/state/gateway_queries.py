"""The services behind a gateway, and the ingress gateways in front of a service."""

from raftstate.entries.affected import Entries
from raftstate.entries.gateway_status import external_rows, ingress_rows, services_behind
from raftstate.entries.ingress import INGRESS, wildcard_ports
from raftstate.model.rows.catalog import GATEWAYS, InstanceHealth
from raftstate.model.values.name_case import name_key
from raftstate.state import external
from raftstate.state.catalog_queries import health_service
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.changes import WatchKey
from raftstate.state.config_entries import StoredEntries, all_entries, as_looked_up
from raftstate.state.result import ReadResult
from raftstate.state.store import Store

_ENTRIES = ("config-all",)


def backends(store: Store, gateway: str) -> ReadResult:
    """The services that a gateway routes to, as ``/v1/catalog/gateway-services`` shows them."""
    entries = _entries(store)
    if (external.KIND, gateway) in entries:
        links = external.services_of(store, gateway)
        return store.result(external_rows(gateway, links.value), _ENTRIES, *links.watch)
    if not wildcard_ports(entries.get((INGRESS, gateway), {})):
        return store.result(ingress_rows(gateway, entries, ()), _ENTRIES)
    rows = ingress_rows(gateway, entries, list(StoredEntries(store).services()))
    return store.result(rows, _ENTRIES, (INSTANCE_LIST,))


def health_ingress(store: Store, service: str) -> ReadResult:
    """The instances of the gateways that route to a service, with their nodes and checks."""
    entries = _entries(store)
    key = name_key(service)
    in_mesh = [name for name in store.services.spellings.of(service) if store.services.is_in_mesh(name)]
    watch: list[WatchKey] = [_ENTRIES, ("service", service), ("connect", service)]
    rows: dict[tuple[str, str], InstanceHealth] = {}
    for gateway in sorted({name for kind, name in entries if kind in GATEWAYS}):
        if any(name_key(name) == key for name, _, _ in services_behind(gateway, entries, in_mesh)):
            instances = health_service(store, gateway)
            rows |= {(row.service.node, row.service.id): row for row in instances.value}
            watch += instances.watch
    return store.result(list(rows.values()), *watch)


def _entries(store: Store) -> Entries:
    return as_looked_up(store, all_entries(store) | store.config_entries.sanitized)
