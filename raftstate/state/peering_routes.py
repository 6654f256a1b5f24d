"""``PeerThroughMeshGateways``: the routes by which mesh gateways relay the links between peers' servers."""

from raftstate.entries.kinds.mesh import MESH
from raftstate.model.rows.mesh_gateway import HostPort, MeshGateway, Route, cluster_label, servers_route
from raftstate.model.rows.peering import TERMINATED
from raftstate.model.values.address import split_host_port
from raftstate.state import catalog_queries, certificate_authority
from raftstate.state.config_entries import datacenter_of
from raftstate.state.exports import SERVERS_SERVICE
from raftstate.state.mesh_gateways import list_gateways
from raftstate.state.peerings import PEERINGS, DeletedPeerings, Peerings
from raftstate.state.result import ReadResult
from raftstate.state.store import Store

_ENTRY_KEY = ("config", MESH.name, "mesh")


def peers_through_gateways(store: Store) -> bool:
    """Whether the ``mesh`` entry sets ``PeerThroughMeshGateways``."""
    row = store.config_entries.rows.get(_ENTRY_KEY[1:])
    return row is not None and bool((row.entry.get("Peering") or {}).get("PeerThroughMeshGateways"))


def link_gateways(store: Store) -> list[MeshGateway]:
    """Return the gateways that relay peering links, the healthy ones first."""
    return list(list_gateways(store).value) if peers_through_gateways(store) else []


def routes(store: Store) -> ReadResult:
    """The routes to this cluster's servers, and to the peers that they dial."""
    if not peers_through_gateways(store):
        return store.result({}, _ENTRY_KEY)
    servers, roots = catalog_queries.health_service(store, SERVERS_SERVICE), certificate_authority.roots(store)
    found: dict[str, Route] = {}
    for row in (*store.of(DeletedPeerings).rows.values(), *store.of(Peerings).rows.values()):
        if row.dials and row.remote is not None and row.state != TERMINATED:
            addresses: tuple[HostPort, ...] = tuple(map(split_host_port, row.remote.addresses))
            found[servers_route(cluster_label(row.trust_domain, row.datacenter))] = Route(
                f"peer:{row.name}", addresses
            )
    own = tuple((row.dial_address(), row.service.port) for row in servers.value)
    found[servers_route(cluster_label(roots.value.trust_domain, datacenter_of(store)))] = Route(SERVERS_SERVICE, own)
    return store.result(dict(sorted(found.items())), _ENTRY_KEY, PEERINGS, *servers.watch, *roots.watch)
