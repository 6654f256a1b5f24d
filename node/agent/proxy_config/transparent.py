"""The transparent proxy part of a sidecar's configuration: its settings, and the upstreams created on demand."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import chain
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from node.agent.proxy_config.kubernetes_routes import Configure, NewFeed, RouteFeeds
from node.agent.proxy_config.upstream_feed import UpstreamFeed
from node.backend.selection.named_ports import port_lists
from node.backend.selection.port_routing import PortRouting
from node.backend.selection.proxy_mode import outbound_port
from node.backend.state_reads.live_views import View, ViewSet
from node.config.agent_options import AgentOptions
from proxy.authz import compile_policy
from raftstate.acl import READ, Authorizer
from raftstate.entries.kinds.mesh import is_mesh_only
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream, settings_of
from raftstate.model.proxy.transparent import (
    AMBIGUOUS,
    CLUSTER_IP,
    DNS_PORT_KEY,
    ON_DEMAND_MAX,
    MeshService,
    TransparentConfig,
    instance_on_node,
    parse_upstream_name,
    port_of_upstream,
    restriction,
    upstream_name,
)
from raftstate.model.rows.catalog import ServiceProxy, Upstream
from raftstate.model.rows.intention import ANY_PORT, Intention
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.address import LOOPBACK, host_port, is_ip
from raftstate.model.values.clusters import (
    cluster_of,
    federated_datacenter,
    peer_of,
    qualified_name,
    split_qualified_name,
)
from raftstate.model.values.identity import Identity
from raftstate.model.values.wording import join_names

Entry = Mapping[str, Any] | None
UNREADABLE_MAX = 100
SHARED_ADDRESSES_MAX = 5
_UNNAMED_SERVICE = "\0"
_WILDCARDS = {"0.0.0.0": LOOPBACK, "::": "::1"}


class TransparentFeed:
    """Watches the virtual addresses and the on-demand upstreams, while the proxy is in transparent mode."""

    calls_mesh_names = True

    def __init__(
        self,
        options: AgentOptions,
        view_set: ViewSet,
        new_feed: NewFeed,
        wake: Callable[[], None],
        authorizer: Callable[[], Authorizer],
    ) -> None:
        """``authorizer`` returns the current permissions of the sidecar's ACL token."""
        self._options = options
        self._view_set = view_set
        self._wake = wake
        self._authorizer = authorizer
        self.wanted: tuple[str, ...] = ()
        """The names of the on-demand upstreams."""
        self.unused: frozenset[str] = frozenset()
        """Those that the sidecar only keeps in reserve; see `node.agent.proxy_config.preloading`."""
        self._new_feed = new_feed
        self._upstreams: dict[str, _OnDemand] = {}
        self._routes = RouteFeeds(view_set, new_feed if self.calls_mesh_names else None)
        self._last_inputs: object = None
        self._addresses: View | None = None
        self._visible: tuple[object, object, tuple[MeshService, ...]] = (None, None, ())
        """The services that the token may read, and the rows and authorizer that they were selected from."""
        self._restricted: tuple[str, ...] = ()
        self._restricted_ports: tuple[int, ...] = ()

    def want(self, names: Iterable[str]) -> None:
        """Replace the on-demand upstreams; see :func:`raftstate.model.proxy.transparent.upstream_name`."""
        wanted = tuple(dict.fromkeys(names))[:ON_DEMAND_MAX]
        if wanted != self.wanted:
            self.wanted = wanted
            self._wake()

    def config(
        self, proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry, mesh: Entry
    ) -> TransparentConfig | None:
        """Return the section; None while the addresses are not known."""
        self._routes.entries = (defaults, proxy_defaults)
        port = outbound_port(proxy, defaults, proxy_defaults)
        if not port:
            if self._addresses is not None:
                self._view_set.release(self._addresses)
            self._addresses = None
            return TransparentConfig()
        if self._addresses is None:
            self._addresses = self._view_set.acquire("catalog.virtual_addresses")
        if not self._addresses.is_loaded:
            return None
        options = self._options
        dns_port = str(
            {**settings_of((proxy_defaults or {}).get("Config")), **settings_of(proxy.config)}.get(DNS_PORT_KEY)
        )
        address = next(iter(options.dns_addresses), "")
        services = self._visible_services(self._addresses.typed(MeshService))
        return TransparentConfig(
            outbound_port=port,
            dns_port=int(dns_port) if dns_port.isdecimal() and int(dns_port) <= 65535 else 0,
            mesh_destinations_only=is_mesh_only(mesh),
            services=services,
            restricted=self._restricted,
            restricted_ports=self._restricted_ports,
            domains=options.dns_domains,
            agent_dns=(_WILDCARDS.get(address, address), options.dns_port) if address else None,
            agent_ports=options.api_ports,
            agent_on_loopback=options.api_on_loopback,
        )

    def _visible_services(self, rows: tuple[MeshService, ...]) -> tuple[MeshService, ...]:
        token = self._authorizer()
        if self._visible[0] is not rows or self._visible[1] is not token:
            visible = (row for row in rows if token.allows("service", row.service, READ))
            self._visible = rows, token, tuple(map(_for_proxies, visible))
            hidden = [row for row in rows if not token.allows("service", row.service, READ)]
            self._restricted = tuple(sorted({item for row in hidden for item in _restrictions(row)}))
            self._restricted_ports = tuple(sorted({row.port for row in hidden if row.hosts}))
        return self._visible[2]

    @property
    def has_narrow_token(self) -> bool:
        """Whether the proxy is in transparent mode, and its token may not read a service that no rule names."""
        return self.is_active and not self._authorizer().allows("service", _UNNAMED_SERVICE, READ)

    @property
    def is_active(self) -> bool:
        """Whether the proxy is in transparent mode."""
        return self._addresses is not None

    def unreadable(self) -> tuple[str, ...]:
        """Return some of the services that the app cannot call because the token may not read them."""
        if self._addresses is None:
            return ()
        rows = self._addresses.typed(MeshService)
        visible = self._visible[2]
        hidden = {row.name for row in rows} - {row.name for row in visible} if len(visible) < len(rows) else ()
        return tuple(sorted(hidden)[:UNREADABLE_MAX])

    @property
    def feeds(self) -> list[UpstreamFeed]:
        """The feeds of the on-demand upstreams."""
        return [item.feed for item in self._upstreams.values()] + self._routes.chains

    @property
    def has_unknown_upstreams(self) -> bool:
        """Whether the last call of :meth:`upstreams` omitted one that still waits for data."""
        return not self._routes.are_loaded or any(item.config is None for item in self._upstreams.values())

    @property
    def is_preloading(self) -> bool:
        """Whether a sidecar's first update should wait for further upstreams."""
        return False

    def _locate(self, name: str) -> tuple[str, str]:
        """Return the service and cluster of a `MeshService.name`."""
        service, cluster = split_qualified_name(name)
        row = self._addresses.by_key(MeshService).get(name.lower()) if self._addresses is not None else None
        return (service, cluster) if cluster and (row is None or row.imported) else (name, "")

    def _routed_instances(self, name: str) -> tuple[str, ...]:
        """Return the instances of the `ClusterIpRoute` that has this upstream, if any."""
        if CLUSTER_IP not in name or self._addresses is None:
            return ()
        row = self._addresses.by_key(MeshService).get(parse_upstream_name(name)[0].lower())
        return next((item.instances for item in row.routes if item.upstream(row.name) == name), ()) if row else ()

    def invalidate(self) -> None:
        """Have the next call of :meth:`upstreams` recompute all of them."""
        self._last_inputs = None

    def upstreams(
        self, proxy: ServiceProxy, configure: Configure, inputs: object = None
    ) -> Sequence[SidecarUpstream | None]:
        """Return the on-demand upstreams that are known. The sidecar keeps its copies of the others.

        ``inputs`` is what ``configure`` depends on besides a feed's views. While it stays equal and is not None, only
        the upstreams whose views have changed are recomputed.
        """
        token = self._authorizer()
        before = self._upstreams
        self._upstreams = {}
        is_unchanged = inputs is not None and (inputs, proxy, token) == self._last_inputs
        self._last_inputs = inputs, proxy, token
        result: list[SidecarUpstream | None] = []
        self._routes.watch(self.wanted, self._addresses)
        for name in self.wanted if self._addresses is not None else ():
            if CLUSTER_IP in name and not (self._addresses and self._addresses.is_loaded):
                continue  # its route is not known yet
            if name in self._routes and token.allows("service", parse_upstream_name(name)[0], READ):
                result.append(self._routes.upstream(name, token, configure))
                continue
            item = before.get(name)
            routed = self._routed_instances(name)
            if item is None or item.is_stale or not is_unchanged or item.routed != routed:
                service, cluster = self._locate(parse_upstream_name(name)[0])
                if not token.allows("service", service, READ):
                    error = f"the sidecar's ACL token lacks service:read on {service!r}; add it to the token's policy"
                    result.append(SidecarUpstream(name, service, "", 0, error=error, on_demand=True))
                    continue
                if item is None or item.destination != (service, cluster):
                    item = _OnDemand(name, (service, cluster), self._view_set, self._new_feed)
                item.routed = routed
                item.update(proxy, configure)
            self._upstreams[name] = item
            config = item.config
            if config is not None and parse_upstream_name(name)[1] == AMBIGUOUS:
                config = replace(config, error=shared_addresses(item.destination[0], self._visible[2]))
            result.append(config)
        for name, item in before.items():
            if self._upstreams.get(name) is not item:
                item.feed.close()
        return list(filter(None, result))


def shared_addresses(name: str, services: Iterable[MeshService]) -> str:
    """Describe the addresses of a service that others claim too, each with its services; empty if there are none."""
    claims: dict[str, set[str]] = {}
    for service in services:
        endpoints = (host_port(item.address, item.port) for item in service.instances if item.id == AMBIGUOUS)
        for address in (*endpoints, *service.ambiguous_addresses):
            claims.setdefault(address, set()).add(service.name)
    shared = [f"{address} ({join_names(sorted(names))})" for address, names in claims.items() if name in names]
    listed = "; ".join(shared[:SHARED_ADDRESSES_MAX])
    return listed and f"several services or instances are registered at {listed}"


def _for_proxies(service: MeshService) -> MeshService:
    """Omit what proxies do not need, so that a new pod is sent only to those that call it."""
    routes = tuple(replace(item, instances=(), mesh_name="", chain_port=None) for item in service.routes)
    return replace(service, create_index=0, modify_index=0, routes=routes)


def _restrictions(service: MeshService) -> Iterator[str]:
    """Yield the digests of the names and addresses that would otherwise reach a service outside the mesh."""
    if not service.outside_mesh:
        yield restriction(service.key)
    yield from map(restriction, (*service.manual_addresses, *service.ambiguous_addresses))
    endpoints = [(host, service.port) for host in service.hosts]
    endpoints += [(item.address, item.port) for item in service.routes]
    for host, port in (*endpoints, *((item.address, item.port) for item in service.direct)):
        yield restriction(str(ip_address(host)) if is_ip(host) else host, port)


class _OnDemand:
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
        self.feed = new_feed(self._upstream, ViewSet(view_set, self._mark_stale))
        self.feed.watch_ports()
        self.feed.bypasses_chain = bool(parse_upstream_name(name)[1])  # as in Consul
        self.config: SidecarUpstream | None = None
        self.routed: tuple[str, ...] = ()
        """For a ClusterIP: the IDs of its instances."""
        self.is_stale = True

    def _mark_stale(self) -> None:
        self.is_stale = True

    def update(self, proxy: ServiceProxy, configure: Configure) -> None:
        # As in Consul, a declared upstream's settings apply to the transparent calls too.
        own = self._upstream
        declared = (
            item
            for item in proxy.upstreams
            if (item.destination_name, item.destination_peer) == (own.destination_name, own.destination_peer)
            and item.destination_port_name == own.destination_port_name
        )
        settings = next((item.config for item in declared), {})
        self.feed.update_settings(replace(self._upstream, config=settings), proxy.local_service_port)
        config = configure(self.feed)
        self.config = config and self._with_ports(_on_demand(config, self.routed))
        self.is_stale = config is None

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


def remote_aliases(resolvers: Iterable[Mapping[str, Any]], services: Iterable[MeshService]) -> frozenset[str]:
    """Return the services that stand for one in another cluster: by a redirect, or by failover without instances."""
    local = {service.name for service in services if service.had_sidecars}
    names = set()
    for entry in resolvers:
        failovers = () if entry["Name"] in local else (entry.get("Failover") or {}).values()
        targets = [entry.get("Redirect") or {}, *failovers]
        targets += [target for failover in failovers for target in failover.get("Targets") or ()]
        if any(item.get("Peer") or item.get("Datacenter") or item.get("Datacenters") for item in targets):
            names.add(entry["Name"])
    return frozenset(names)


def intended_upstreams(
    proxy: ServiceProxy,
    services: Iterable[MeshService],
    intentions: Sequence[Intention],
    default_allow: bool,
    aliases: Collection[str] = (),
) -> Iterator[str]:
    """Yield the names of a proxy's upstreams. ``aliases``: see `remote_aliases`. Pure.

    Those of explicitly named services come first, and the remaining imported ones last, so that a peer's exports
    cannot displace others at the limit.
    """
    source = Identity(proxy.destination_service_name, proxy.destination_service_id)
    policy = compile_policy(intentions, default_allow, port=ANY_PORT)
    declared = {qualified_name(up.destination_name, cluster_of(peer=up.destination_peer)) for up in proxy.upstreams}
    wanted = declared | {row.destination_service for row in intentions if not row.denies}
    named = wanted | {row.destination_name for row in intentions}
    for service in sorted(services, key=lambda item: (item.name not in named, item.imported, item.name)):
        name = service.name
        if service.imported or name in aliases or name in wanted or policy.decide(source, name, "").allowed:
            yield upstream_name(name)
            yield from (upstream_name(name, instance.id) for instance in service.instances)
            yield from (route.upstream(name) for route in service.routes if not route.port_name)


class IntendedUpstreamsFeed(TransparentFeed):
    """Derives an Envoy's upstreams from intentions, because it cannot ask for them on demand.

    As in Consul, it gets one for each service that intentions allow it to call, and for each that it declares. It
    also gets one for each service in another cluster, because the intentions that decide are in that cluster.
    """

    calls_mesh_names = False
    _views: tuple[View, View] | None = None
    """The intentions and the resolvers."""
    _inputs: tuple[object, ...] = ()
    _is_known = False
    """Whether ``wanted`` reflects the intentions."""

    def config(
        self, proxy: ServiceProxy, defaults: Entry, proxy_defaults: Entry, mesh: Entry
    ) -> TransparentConfig | None:
        """Return the section, and select the upstreams for it."""
        config = super().config(proxy, defaults, proxy_defaults, mesh)
        self._is_known = config is not None
        if config is None or not config.outbound_port:
            return config
        if self._views is None:
            match = {"by": "source", "name": proxy.destination_service_name, "instance": proxy.destination_service_id}
            acquire = self._view_set.acquire
            self._views = acquire("intentions.match", match), acquire("config.list", {"kind": SERVICE_RESOLVER.name})
        intentions, resolvers = self._views
        if not (intentions.is_loaded and resolvers.is_loaded):
            self._is_known = False
            return None
        entries = resolvers.memo("entries", lambda: tuple(resolvers.rows.values()))
        inputs = proxy, config.services, intentions.typed(Intention), self._options.default_allow
        if (inputs, entries) != self._inputs:
            self._inputs = inputs, entries
            self.want(intended_upstreams(*inputs, remote_aliases(entries, config.services)))
        return config

    def upstreams(
        self, proxy: ServiceProxy, configure: Configure, inputs: object = None
    ) -> Sequence[SidecarUpstream | None]:
        """Return the upstreams, or None unless all are known: Envoy would close an omitted one's connections."""
        known = super().upstreams(proxy, configure, inputs)
        expected = len(self.wanted) if self._addresses is not None else 0
        return known if self._is_known and len(known) == expected else [None]
