"""One upstream that a sidecar in transparent mode has asked for."""

from collections.abc import Iterable
from itertools import chain
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from node.agent.proxy_config.kubernetes_routes import Configure, NewFeed
from node.backend.selection.named_ports import port_lists
from node.backend.selection.port_routing import PortRouting
from node.backend.state_reads.live_views import ViewSet
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.proxy.transparent import (
    CLUSTER_IP,
    instance_on_node,
    parse_upstream_name,
    port_of_upstream,
)
from raftstate.model.rows.catalog import ServiceProxy, Upstream
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.clusters import (
    federated_datacenter,
    peer_of,
)


class OnDemandUpstream:
    """One on-demand upstream, with its last configuration. ``destination`` is its service and cluster."""

    def __init__(self, name: str, destination: tuple[str, str], view_set: ViewSet, new_feed: NewFeed) -> None:
        self.destination = destination
        service, cluster = destination
        self._upstream = Upstream(
            service,
            upstream_name=name,
            datacenter=federated_datacenter(cluster),
            destination_peer=peer_of(cluster),
            destination_port_name=port_of_upstream(name) or UNSET,
        )
        self.feed = new_feed(self._upstream, view_set)
        self.feed.watch_ports()
        self.feed.bypasses_chain = bool(parse_upstream_name(name)[1])  # as in Consul
        self.config: SidecarUpstream | None = None
        self.routed: tuple[str, ...] = ()
        """For a ClusterIP: the IDs of its instances."""

    @property
    def is_stale(self) -> bool:
        """Whether `update` may give another ``config``, even with the same arguments."""
        return self.config is None or self.feed.is_stale

    def update(self, proxy: ServiceProxy, configure: Configure) -> None:
        """Recompute ``config``. It stays None and stale while the feed waits for data."""
        settings = self._declared_settings(proxy)
        self.feed.update_settings(replace(self._upstream, config=settings), proxy.local_service_port)
        config = configure(self.feed)
        self.config = None if config is None else self._with_ports(_on_demand(config, self.routed))

    def _declared_settings(self, proxy: ServiceProxy) -> dict[str, Any]:
        """As in Consul, a declared upstream's settings apply to the transparent calls too."""
        for declared in proxy.upstreams:
            if _destination(declared) == _destination(self._upstream):
                return declared.config
        return {}

    def _with_ports(self, upstream: SidecarUpstream) -> SidecarUpstream:
        """Add the numbers that select a port, unless the upstream's name selects one."""
        routing = self.feed.port_routing
        if routing is None or self._upstream.destination_port_name:
            return upstream
        if self.feed.bypasses_chain:
            return _with_instance_ports(upstream, routing)
        if routing.accepts_any_number:
            return replace(upstream, target_ports=routing.numbers())
        return replace(upstream, ports=routing.numbers())


def _destination(upstream: Upstream) -> tuple[object, ...]:
    return upstream.destination_name, upstream.destination_peer, upstream.destination_port_name


def _with_instance_ports(upstream: SidecarUpstream, routing: PortRouting) -> SidecarUpstream:
    """Add the numbers of the selected instances, or else those of their service."""
    lists = port_lists(chain(upstream.endpoints, *upstream.targets.values()))
    if not lists:
        return replace(upstream, ports=routing.numbers() | dict.fromkeys(routing.own.unnamed, ""))
    table = PortTable(tuple(lists), has_instances=True)
    own = PortRouting(routing.plan, table, dict.fromkeys(routing.tables, table))
    return replace(upstream, ports=own.numbers(), default_ports=own.default_ports(own.default))


def _on_demand(upstream: SidecarUpstream, routed: Iterable[str]) -> SidecarUpstream:
    """Mark an upstream as on demand. One for a single instance keeps only that instance, whatever its health.

    One for a ClusterIP keeps only the ``routed`` instances.
    """
    upstream = replace(upstream, on_demand=True)
    instance = parse_upstream_name(upstream.name)[1]
    if not instance:
        return upstream
    ids = frozenset(routed)

    def selected(endpoints: Iterable[Endpoint]) -> tuple[Endpoint, ...]:
        if instance.startswith(CLUSTER_IP):
            return tuple(item for item in endpoints if not item.gateway and item.service_id in ids)
        return tuple(
            replace(item, healthy=True)
            for item in endpoints
            if not item.gateway and instance in (item.service_id, instance_on_node(item.service_id, item.node))
        )

    return replace(
        upstream,
        endpoints=selected(upstream.endpoints),
        targets={id: selected(endpoints) for id, endpoints in upstream.targets.items()},
    )
