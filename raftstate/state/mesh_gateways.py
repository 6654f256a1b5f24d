"""Queries for mesh gateways: the gateways of this cluster, and what they may relay to."""

from collections.abc import Iterator

from raftstate.model.rows.catalog import (
    CRITICAL,
    KIND_MESH_GATEWAY,
    KIND_TERMINATING_GATEWAY,
    SIDECAR_SUFFIX,
    InstanceHealth,
    ServiceInstance,
)
from raftstate.model.rows.mesh_gateway import GATEWAYS_MAX, GatewayCluster, HostPort, MeshGateway, cluster_label
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.name_case import name_key
from raftstate.state import catalog_queries, exports
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.changes import WatchKey
from raftstate.state.linked_trust import LINKED_TRUST, trusted_rows
from raftstate.state.links import LINKS, Links
from raftstate.state.peerings import PEERINGS, Peerings
from raftstate.state.result import ReadResult
from raftstate.state.store import Store


def list_gateways(store: Store) -> ReadResult:
    """This cluster's mesh gateways, the healthy ones first. A gateway is healthy only while its process runs."""
    gateways: list[MeshGateway] = []
    watch: list[WatchKey] = [(INSTANCE_LIST,)]
    for name in sorted({row.service for row in _all_gateways(store) if row.kind == KIND_MESH_GATEWAY}):
        instances, proxies = (catalog_queries.health_service(store, item) for item in (name, name + SIDECAR_SUFFIX))
        watch += [*instances.watch, *proxies.watch]
        running = {(row.service.node, row.service.id) for row in proxies.value if row.status() != CRITICAL}
        for row in instances.value:
            service = row.service
            if service.kind == KIND_MESH_GATEWAY and service.service == name and service.port:
                healthy = row.status() != CRITICAL and (service.node, service.id + SIDECAR_SUFFIX) in running
                lan = _tagged(row, "lan", row.node.address)
                wan = _tagged(row, "wan", row.node.tagged_addresses.get("wan") or row.node.address)
                gateways.append(MeshGateway(service.node, name, service.id, lan, wan, healthy))
    return store.result(sorted(gateways, key=lambda gateway: not gateway.healthy)[:GATEWAYS_MAX], *watch)


def _all_gateways(store: Store) -> Iterator[ServiceInstance]:
    return (row for rows in store.services.gateways.values() for row in rows.values())


def _tagged(row: InstanceHealth, tag: str, node_address: str) -> HostPort:
    """Return an instance's tagged address, else its own address, else the node's."""
    tagged = row.service.tagged_addresses.get(tag)
    tagged = tagged if isinstance(tagged, dict) else {}
    host, port = tagged.get("Address"), tagged.get("Port")
    return (
        host if isinstance(host, str) and host else row.service.address or node_address,
        port if isinstance(port, int) and 0 < port < 65536 else row.service.port,
    )


def clusters(store: Store) -> ReadResult:
    """The federated datacenters and peers whose roots are trusted, without their gateways."""
    dialable = {link.key: link.dialable for link in store.of(Links).rows.values()}
    dialable |= {cluster_of(peer=name): row.dialable for name, row in store.of(Peerings).rows.items()}
    rows = [
        GatewayCluster(row.cluster, cluster_label(row.trust_domain, row.datacenter), dialable[row.cluster])
        for row in trusted_rows(store)
    ]
    return store.result(rows, LINKED_TRUST, LINKS, PEERINGS)


def services(store: Store) -> ReadResult:
    """The services that other clusters may call: all mesh services in a federation, and otherwise those exported."""
    names = {name for peer in store.of(Peerings).rows for name in exports.exported_to(store, peer)}
    if any(not link.removed for link in store.of(Links).rows.values()):
        gateways = {row.service for row in _all_gateways(store) if row.kind != KIND_TERMINATING_GATEWAY}
        names |= store.services.by_destination.keys() - gateways
    watch = (LINKS, *exports.EXPORT_KEYS, exports.NAMES_KEY, (INSTANCE_LIST,))
    return store.result(sorted({name_key(name) for name in names}), *watch)
