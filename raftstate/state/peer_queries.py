"""The only queries that a peer can run. A service that is not exported to it looks like one without instances."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS, port_protocols
from raftstate.model.proxy.protocol import service_protocol
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.exported_instance import exported_instance
from raftstate.model.rows.linked_trust import MeshTrust
from raftstate.model.rows.mesh_gateway import MeshGateway
from raftstate.model.rows.peering import ExportedService
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.name_case import name_key
from raftstate.state import catalog_queries, published_trust
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.config_entries import StoredEntries, datacenter_of
from raftstate.state.exports import EXPORT_KEYS, NAMES_KEY, exported_splits, exported_to, is_exported
from raftstate.state.mesh_gateways import list_gateways
from raftstate.state.peerings import Peerings
from raftstate.state.port_tables import PORT_TABLES, ports_of
from raftstate.state.result import ReadResult
from raftstate.state.store import Store
from raftstate.state.virtual_addresses import ADDRESSES, VirtualAddresses, with_tagged_address


class PeerQuery(msgspec.Struct, frozen=True):
    """A query that peers may run."""

    run: Callable[..., ReadResult]
    """Takes the store, the name of the calling peer, and ``params`` by name."""
    value_type: Any
    """The type of its value. The importing server rejects any other."""
    params: tuple[str, ...] = ()
    """The names of its parameters, which are all required strings."""


def _instances_query(query: Callable[[Store, str], ReadResult]) -> PeerQuery:
    def run(store: Store, peer: str, service: str) -> ReadResult:
        if not is_exported(store, service, peer):
            return store.result([], *EXPORT_KEYS)
        result = query(store, service)
        return store.result(list(map(exported_instance, result.value)), *result.watch, *EXPORT_KEYS)

    return PeerQuery(run, list[InstanceHealth], ("service",))


def _health_service(store: Store, service: str) -> ReadResult:
    """The tagged address tells the peer that a service is in the mesh, even while it has no sidecar."""
    result = catalog_queries.health_service(store, service)
    row = store.of(VirtualAddresses).rows.get(name_key(service))
    if row is None or not row.had_sidecars:
        return store.result(result.value, *result.watch, ADDRESSES)
    rows = [replace(item, service=with_tagged_address(store, item.service, service)) for item in result.value]
    return store.result(rows, *result.watch, ADDRESSES)


def _all_instances(store: Store, peer: str) -> ReadResult:
    services = exported_to(store, peer)
    rows = [row for service in services for row in catalog_queries.health_service(store, service).value]
    watch = [(INSTANCE_LIST,), ("checks",), ("nodes",)] if services else []
    return store.result(list(map(exported_instance, rows)), *watch, *EXPORT_KEYS, NAMES_KEY)


def _exports(store: Store, peer: str) -> ReadResult:
    entries, catalog = StoredEntries(store), store.services
    services, rows = exported_to(store, peer), []
    routed = {name_key(service) for service in exported_to(store, peer, only_routed=True)}
    exported, datacenter = {name_key(service) for service in services}, datacenter_of(store) if routed else ""
    for service in services:
        defaults = entries.lookup(SERVICE_DEFAULTS.name, service)
        protocol = service_protocol(entries.lookup, service)
        spellings = [name for name in catalog.spellings.of(service) if name in catalog.by_name]
        tags = sorted({tag for name in spellings for tag in catalog.tags.get(name, ())})
        splits = exported_splits(service, entries.lookup, datacenter, exported) if name_key(service) in routed else ()
        ports = ports_of(store, service).value
        rows.append(
            ExportedService(service, protocol, tuple(tags), bool(spellings), splits, port_protocols(defaults), ports)
        )
    return store.result(rows, *entries.watch, *EXPORT_KEYS, NAMES_KEY, PORT_TABLES)


def _mesh_gateways(store: Store, peer: str) -> ReadResult:
    result = list_gateways(store)
    return store.result([replace(gateway, lan=gateway.wan) for gateway in result.value], *result.watch)


def _trust_query(query: Callable[[Store, str], ReadResult]) -> PeerQuery:
    return PeerQuery(lambda store, peer: query(store, cluster_of(peer=peer)), MeshTrust | None)


def _revocations(store: Store, peer: str, buckets: str) -> ReadResult:
    return published_trust.revocations(store, buckets)


PEER_QUERIES: dict[str, PeerQuery] = {
    "link.roots": _trust_query(published_trust.roots),
    "link.trust": _trust_query(published_trust.whole_trust),
    "link.revocations": PeerQuery(_revocations, list[Revocation], ("buckets",)),
    "mesh_gateway.list": PeerQuery(_mesh_gateways, list[MeshGateway]),
    "peering.exports": PeerQuery(_exports, list[ExportedService]),
    "peering.instances": PeerQuery(_all_instances, list[InstanceHealth]),
    "health.service": _instances_query(_health_service),
    "health.connect": _instances_query(catalog_queries.health_connect),
}


def run_for_peer(store: Store, peer: str, id: str, query: str, params: Mapping[str, str] | None = None) -> ReadResult:
    """The result of one of `PEER_QUERIES` in a list of one; an empty list unless this peering is established."""
    row, definition = store.of(Peerings).rows.get(peer), PEER_QUERIES.get(query)
    if row is None or row.id != id or not row.is_established or definition is None:
        return store.result([], *EXPORT_KEYS)
    result = definition.run(store, peer, **{name: str((params or {}).get(name, "")) for name in definition.params})
    return store.result([result.value], *result.watch, *EXPORT_KEYS)
