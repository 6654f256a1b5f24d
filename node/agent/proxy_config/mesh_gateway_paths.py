"""Decides whether an upstream reaches other clusters through mesh gateways, and through which."""

from collections.abc import Iterable, Mapping
from typing import Any

from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.model.rows.mesh_gateway import (
    GATEWAY_MODES,
    LOCAL,
    NONE,
    REMOTE,
    GatewayCluster,
    GatewayPath,
    MeshGateway,
    RegisteredModes,
    usable,
)
from raftstate.model.values.clusters import describe_cluster, peer_of

Entry = Mapping[str, Any]


def mode_in(block: Any) -> str:
    """Return the ``MeshGateway.Mode`` of a configuration entry or of a part of one; empty if it has none."""
    setting = block.get("MeshGateway") if isinstance(block, Mapping) else None
    values = setting.items() if isinstance(setting, Mapping) else ()
    return next((mode for name, mode in values if name.lower() == "mode" and mode in GATEWAY_MODES), "")


def callers_mode(
    registered: RegisteredModes,
    upstream: str,
    service: str,
    peer: str,
    defaults: Entry | None,
    proxy_defaults: Entry | None,
) -> str:
    """Return the mode that the calling side sets for an upstream, with Consul's precedence; empty if it sets none.

    ``defaults`` is the caller's ``service-defaults``.
    """
    section = (defaults or {}).get("UpstreamConfig") or {}
    overrides = [
        item
        for item in section.get("Overrides") or ()
        if item.get("Name") == service and (item.get("Peer") or "").lower() in ("", peer)
    ]
    modes = (
        registered.upstreams.get(upstream, ""),
        *map(mode_in, sorted(overrides, key=lambda item: not item.get("Peer"))),
        registered.proxy,
        *map(mode_in, (section.get("Defaults"), defaults, proxy_defaults)),
    )
    return next((mode for mode in modes if mode in GATEWAY_MODES), "")


def gateway_path(
    mode: str,
    cluster: GatewayCluster,
    local: tuple[MeshGateway, ...],
    remote: tuple[MeshGateway, ...] | None,
    *,
    is_link_down: bool = False,
) -> GatewayPath | None:
    """Return the gateways that route to a cluster; None if its instances are dialed directly.

    Only our own gateways can reach a cluster behind NAT. As in Consul, a peer is reached through its gateways by
    default, unless it has none. ``remote`` is None while its gateways are not known.
    """
    if not cluster.dialable:
        mode = LOCAL
    elif not mode:
        mode = REMOTE if peer_of(cluster.cluster) and remote else NONE
    if mode == NONE:
        return None
    problem = ""
    if mode == LOCAL and not any(gateway.healthy for gateway in local):
        problem = "this cluster has no healthy mesh gateway"
    elif is_link_down:
        problem = f"the link to {describe_cluster(cluster.cluster)} is down"
    elif remote is not None and not any(gateway.healthy for gateway in remote):
        problem = f"{describe_cluster(cluster.cluster)} has no healthy mesh gateway"
    remote_addresses = tuple(sorted({gateway.wan for gateway in usable(remote or ())}))
    if mode == REMOTE:
        return GatewayPath(REMOTE, cluster.label, remote_addresses, problem=problem)
    local_addresses = tuple(sorted({gateway.lan for gateway in usable(local)}))
    return GatewayPath(LOCAL, cluster.label, local_addresses, remote_addresses, problem)


class GatewayPaths:
    """Watches the gateways for one upstream. An upstream without remote targets watches nothing."""

    def __init__(self, view_set: ViewSet) -> None:
        self._view_set = view_set
        self._views: dict[tuple[str, str], View] = {}

    def update(
        self, targets: Iterable[tuple[str, str]], mode: str, *, allow_unknown: bool
    ) -> dict[str, GatewayPath] | None:
        """Return the paths by cluster; None while they are not known.

        ``targets``: the service and cluster of each remote target. If the caller sets no ``mode``, a target's
        ``service-defaults`` may. With ``allow_unknown``, gateways that are not known count as absent.
        """
        before = self._views
        self._views = {}
        modes: dict[str, str] = {}
        for service, cluster in targets:
            if not mode and not peer_of(cluster):  # a local entry does not describe a peer's service
                view = self._hold(before, "config.get", service, {"kind": SERVICE_DEFAULTS.name, "name": service})
                modes[cluster] = modes.get(cluster) or mode_in(view.row)
            modes.setdefault(cluster, mode)
        paths = {}
        for cluster, cluster_mode in modes.items():
            linked = self._hold(before, "mesh_gateway.clusters").by_key(GatewayCluster).get(cluster)
            if linked is not None and (path := self._path(before, linked, cluster_mode)) is not None:
                paths[cluster] = path
        for view in before.values():
            self._view_set.release(view)
        return paths if allow_unknown or all(view.is_loaded for view in self._views.values()) else None

    def close(self) -> None:
        """Release all views."""
        self.update((), "", allow_unknown=True)

    def _path(self, before: dict[tuple[str, str], View], linked: GatewayCluster, mode: str) -> GatewayPath | None:
        if linked.dialable and (mode == NONE or not (mode or peer_of(linked.cluster))):
            return None
        local = self._hold(before, "mesh_gateway.list")
        remote = self._hold(before, "mesh_gateway.list", linked.cluster, cluster=linked.cluster)
        if not mode and remote.is_unknown:  # a peer is dialed directly only if it is known to have no gateways
            mode = REMOTE
        gateways = remote.typed(MeshGateway) if remote.is_loaded and not remote.is_unknown else None
        return gateway_path(mode, linked, local.typed(MeshGateway), gateways, is_link_down=remote.is_link_down)

    def _hold(
        self,
        before: dict[tuple[str, str], View],
        query: str,
        name: str = "",
        params: dict[str, Any] | None = None,
        cluster: str = "",
    ) -> View:
        key = query, name
        if key not in self._views:
            self._views[key] = (
                before.pop(key) if key in before else self._view_set.acquire(query, params, cluster=cluster)
            )
        return self._views[key]
