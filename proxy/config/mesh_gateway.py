"""The routing table of a mesh gateway."""

from collections.abc import Mapping

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.mesh_gateway import GatewayCluster, Route, cluster_label


class GatewayRouting:
    """The routes into this cluster, and the other clusters. It stays empty in other proxies."""

    def __init__(self) -> None:
        self.own_label = ""
        self.routes: Mapping[str, Route] = {}
        self.clusters: dict[str, GatewayCluster] = {}
        self.by_label: dict[str, GatewayCluster] = {}
        self._has_routes = self._has_clusters = False

    @property
    def is_known(self) -> bool:
        """Whether the whole table has been received."""
        return self._has_routes and self._has_clusters

    def apply(self, update: SidecarUpdate) -> bool:
        """Apply an update; return whether the table changed."""
        if (me := update.self) is not None:
            self.own_label = cluster_label(me.trust_domain, me.datacenter)
        if update.gateway_routes is not None:
            self.routes, self._has_routes = update.gateway_routes, True
        if update.gateway_clusters is None:
            return update.gateway_routes is not None
        before, self._has_clusters = self.by_label, True
        self.by_label = {
            item.label: replace(item, gateways=before[item.label].gateways)
            if item.gateways is None and item.label in before
            else item
            for item in update.gateway_clusters
        }
        self.clusters = {item.cluster: item for item in self.by_label.values()}
        return True
