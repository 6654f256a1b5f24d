"""The upstreams that intentions allow a proxy to call, for proxies that cannot wait to ask for them on demand."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, override

from node.agent.proxy_config.kubernetes_routes import Configure
from node.agent.proxy_config.transparent import Entry, TransparentFeed
from node.backend.state_reads.live_views import View
from proxy.authz import compile_policy
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import (
    MeshService,
    TransparentConfig,
    upstream_name,
)
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.rows.intention import ANY_PORT, Intention
from raftstate.model.values.clusters import (
    cluster_of,
    qualified_name,
)
from raftstate.model.values.identity import Identity


def remote_aliases(resolvers: Iterable[Mapping[str, Any]], services: Iterable[MeshService]) -> frozenset[str]:
    """Return the services that stand for one in another cluster: by a redirect, or by failover without instances."""
    local = {service.name for service in services if service.had_sidecars}
    names = set()
    for entry in resolvers:
        failovers = () if entry["Name"] in local else (entry.get("Failover") or {}).values()
        targets = [entry.get("Redirect") or {}, *failovers]
        targets += [target for failover in failovers for target in failover.get("Targets") or ()]
        if any(map(_is_remote, targets)):
            names.add(entry["Name"])
    return frozenset(names)


def _is_remote(target: Mapping[str, Any]) -> bool:
    return bool(target.get("Peer") or target.get("Datacenter") or target.get("Datacenters"))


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
    accepts_other_spellings = False
    _views: tuple[View, View] | None = None
    """The intentions and the resolvers."""
    _inputs: tuple[object, ...] = ()
    _is_known = False
    """Whether ``wanted`` reflects the intentions."""

    @override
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

    @override
    def upstreams(
        self, proxy: ServiceProxy, configure: Configure, inputs: object = None
    ) -> Sequence[SidecarUpstream | None]:
        """Return the upstreams, or None unless all are known: Envoy would close an omitted one's connections."""
        known = super().upstreams(proxy, configure, inputs)
        expected = len(self.wanted) if self._addresses is not None else 0
        return known if self._is_known and len(known) == expected else [None]
