"""Queries that link terminating gateways and external services, in both directions."""

from operator import attrgetter

import msgspec
from msgspec.structs import replace

from raftstate.entries.destination import stored_destination
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.entries.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY, TerminatingEntry
from raftstate.model.proxy.external import GatewayLink
from raftstate.model.rows.catalog import KIND_TYPICAL
from raftstate.model.rows.registration_limits import mesh_names
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import from_fields_of
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.changes import WatchKey
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store
from raftstate.state.stored_names import find_entry

KIND = TERMINATING_GATEWAY.name


def gateways_to(store: Store, service: str) -> tuple[list[str], list[WatchKey]]:
    """Return the gateways that forward to a service, and the watch keys of that result.

    An entry links a service by name, or through ``*`` if the service has no sidecar.
    """
    watch: list[WatchKey] = [("config-kind", KIND)]
    entries = store.config_entries.by_external
    if not entries:
        return [], watch
    lower_name = name_key(service)
    gateways = {gateway for _, gateway in entries.get(lower_name, ())}
    if wildcard_gateways := [gateway for _, gateway in entries.get(ALL, ()) if name_key(gateway) != lower_name]:
        watch += [("service", service)]
        defaults = find_entry(store, SERVICE_DEFAULTS.name, service, watch.append)
        gateways.update(wildcard_gateways if _is_external(store, service, defaults) else ())
    # A gateway never links itself.
    return sorted(gateway for gateway in gateways if name_key(gateway) != lower_name), watch


def _is_external(store: Store, service: str, defaults: ConfigEntry | None) -> bool:
    """Whether a service is known and has no mesh endpoint."""
    services = store.services
    if any(name in services.by_destination for name in services.destination_spellings.of(service)):
        return False
    for name in mesh_names(services.spellings.of(service)):
        if any(row.kind == KIND_TYPICAL and row.port for row in services.by_name.get(name, {}).values()):
            return True
    return defaults is not None and stored_destination(defaults.entry) is not None


def services_of(store: Store, gateway: str) -> ReadResult:
    """The services that a gateway's entry links, with ``*`` expanded to every service without a sidecar."""
    row = store.config_entries.rows.get((KIND, gateway))
    entry = msgspec.convert(store.config_entries.readable(row) if row is not None else {}, TerminatingEntry)
    explicit = {name_key(service.name): service for service in entry.services or () if service.name != ALL}
    links = [from_fields_of(GatewayLink, item, service=item.name) for item in explicit.values()]
    watch: list[WatchKey] = [("config", KIND, gateway)]
    if (wildcard := next((service for service in entry.services or () if service.name == ALL), None)) is not None:
        watch += [("services",), (INSTANCE_LIST,), ("config-kind", SERVICE_DEFAULTS.name)]
        link = from_fields_of(GatewayLink, wildcard, service=ALL, from_wildcard=True)
        excluded = {*explicit, name_key(gateway)}
        links += [replace(link, service=name) for name in _all_external(store) if name_key(name) not in excluded]
    return store.result(sorted(links, key=attrgetter("service")), *watch)


def _all_external(store: Store) -> set[str]:
    """Return the services for which `_is_external` holds."""
    services = store.services
    in_mesh = set(map(name_key, services.by_destination))
    with_port = {name_key(row.service) for rows in services.by_port.values() for row in rows.values()}
    entries = store.config_entries.by_kind.get(SERVICE_DEFAULTS.name, {}).values()
    names = mesh_names((*services.by_name, *[row.name for row in entries]))
    candidates = {name for name in names if name_key(name) in with_port}
    candidates.update(
        [row.name for row in entries if row.entry.get("Destination") and stored_destination(row.entry) is not None]
    )
    return {name for name in candidates if name_key(name) not in in_mesh} - {"consul"}
