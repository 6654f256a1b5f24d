"""The on-demand upstreams for the ClusterIPs and the pods' addresses of namespaces that are routed by Service."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from node.agent.proxy_config.upstream_feed import UpstreamFeed
from node.backend.selection.proxy_settings import endpoint_of, upstream_config
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.acl import READ, Authorizer
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import default_protocol, protocol_of
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import CLUSTER_IP, MeshService, parse_upstream_name
from raftstate.model.rows.catalog import Upstream
from raftstate.model.rows.kubernetes import RoutedPod, TargetPort
from raftstate.model.rows.ports import numbered_port
from raftstate.model.values.address import partition_address

Entry = Mapping[str, Any] | None
NewFeed = Callable[[Upstream, ViewSet], UpstreamFeed]
Configure = Callable[[UpstreamFeed], SidecarUpstream | None]


class _Destination(NamedTuple):
    """The fields of a `ClusterIpRoute` that name its Service."""

    mesh_name: str = ""
    chain_port: str | None = None


_UNNAMED = _Destination()


class RouteFeeds:
    """Watches the pods behind the addresses that one sidecar calls.

    Only the address in an upstream's name selects its pods. So connections stay open when their route moves to
    another identity's row, or replaces one that catalog sync has stored.
    """

    def __init__(self, view_set: ViewSet, new_feed: NewFeed | None) -> None:
        """``new_feed`` is None for a proxy that cannot call mesh names, and so follows no discovery chain."""
        self._new_feed = new_feed
        self._view_set = view_set
        self._feeds: dict[str, _RouteFeed] = {}
        self.entries: tuple[Entry, Entry] = (None, None)
        """The caller's ``service-defaults``, and the ``proxy-defaults``."""
        self.is_outdated = False
        """Whether the agent has lost its leader, so that a pod that has failed a check may have recovered."""

    def __contains__(self, name: str) -> bool:
        return name in self._feeds

    @property
    def are_loaded(self) -> bool:
        """Whether all upstreams are known."""
        return all(feed.view.is_loaded and not feed.awaits_chain for feed in self._feeds.values())

    @property
    def chains(self) -> list[UpstreamFeed]:
        """The feeds of the discovery chains that upstreams follow."""
        return [feed.chain for feed in self._feeds.values() if feed.chain is not None]

    def watch(self, names: Iterable[str], addresses: View | None) -> None:
        """Follow those of these upstreams that have such a route. ``addresses``: the view of virtual addresses."""
        before = self._feeds
        self._feeds = {}
        for name in names:
            if addresses is None or CLUSTER_IP not in name:
                continue
            instance = parse_upstream_name(name)[1]
            derived, stored = addresses.memo("routes", lambda: _routed_addresses(addresses.typed(MeshService)))
            address, port = partition_address(instance.removeprefix(CLUSTER_IP), has_port=True)
            if name in before and (address in derived or address not in stored):
                self._feeds[name] = before.pop(name)
            elif address in derived and port.isdecimal() and len(port) <= 5:
                view = self._view_set.acquire("kubernetes.endpoints", {"address": address})
                self._feeds[name] = _RouteFeed(name, int(port), view)
            if name in self._feeds:
                named = addresses.memo("named routes", lambda: _named_routes(addresses.typed(MeshService)))
                self._set_destination(name, named.get((address, int(port)), _UNNAMED))
        for feed in before.values():
            feed.close_chain()
            self._view_set.release(feed.view)

    def _set_destination(self, name: str, destination: _Destination) -> None:
        feed = self._feeds[name]
        if destination == feed.destination:
            return
        feed.close_chain()
        feed.destination = destination
        if destination.chain_port is not None and self._new_feed is not None:
            port = destination.chain_port or UNSET
            upstream = Upstream(destination.mesh_name, upstream_name=name, destination_port_name=port)
            feed.chain = self._new_feed(upstream, self._view_set)

    def upstream(self, name: str, token: Authorizer, configure: Configure) -> SidecarUpstream | None:
        """Return a watched upstream, with the pods that the token may read; None while they are not known."""
        return self._feeds[name].configuration(self.entries, token, configure, self.is_outdated)


class _RouteFeed:
    """One upstream. It stays the same object while nothing changes."""

    def __init__(self, name: str, port: int, view: View) -> None:
        self.view = view
        self.destination = _UNNAMED
        self.chain: UpstreamFeed | None = None
        self.awaits_chain = False
        self._name = name
        self._port = port
        self._inputs: object = None
        self._config: SidecarUpstream | None = None

    def configuration(
        self, entries: tuple[Entry, Entry], token: Authorizer, configure: Configure, is_outdated: bool
    ) -> SidecarUpstream | None:
        name = self.destination.mesh_name
        if not token.allows("service", name, READ):
            name = ""
        chain = self.chain if name else None
        chained = configure(chain) if chain is not None else None
        self.awaits_chain = chain is not None and chained is None
        pods = self.view.typed(RoutedPod)
        inputs = (pods, entries, token, name, chained, is_outdated)
        if self.view.is_loaded and not self.awaits_chain and inputs != self._inputs:
            self._inputs = inputs
            visible = [pod for pod in pods if token.allows("service", endpoint_of(pod.sidecar).service, READ)]
            self._config = replace(_upstream(self._name, self._port, visible, *entries, is_outdated), mesh_name=name)
            if chained is not None:
                self._config = _with_chain(self._config, chained, is_first_port=not self.destination.chain_port)
        return self._config

    def close_chain(self) -> None:
        if self.chain is not None:
            self.chain.close()
        self.chain = None


def _with_chain(direct: SidecarUpstream, chained: SidecarUpstream, *, is_first_port: bool) -> SidecarUpstream:
    """Return a ClusterIP's upstream with the routing of its mesh name. Connections stay open as it changes.

    The mesh name's protocol applies only to the first port, like its router and splitter.
    """
    if is_first_port and direct.protocol not in HTTP_PROTOCOLS:
        direct = replace(direct, protocol=chained.protocol)
    if chained.plan is None and not chained.error:
        return direct
    return replace(
        direct,
        endpoints=(),
        error=chained.error,
        plan=chained.plan,
        targets=chained.targets,
        deregistered=chained.deregistered,
        gateway_paths=chained.gateway_paths,
    )


def _named_routes(services: Sequence[MeshService]) -> dict[tuple[str, int], _Destination]:
    routes = (route for service in services for route in service.routes if route.mesh_name)
    return {(route.address, route.port): _Destination(route.mesh_name, route.chain_port) for route in routes}


def _routed_addresses(services: Sequence[MeshService]) -> tuple[set[str], set[str]]:
    """Return the addresses whose routes the servers derive, and those whose routes catalog sync has stored."""
    routes = [route for service in services for route in service.routes]
    derived = {route.address for route in routes if route.namespace}
    derived.update(pod.address for service in services for pod in service.pods)
    return derived, {route.address for route in routes if not route.namespace}


def _target(pod: RoutedPod, port: int) -> TargetPort | None:
    unlisted = TargetPort(port, numbered_port(port), "tcp") if pod.is_own_address else None
    return next((target for target in pod.ports if target.dialed == port), unlisted)


def _upstream(
    name: str, port: int, pods: Sequence[RoutedPod], defaults: Entry, proxy_defaults: Entry, is_outdated: bool
) -> SidecarUpstream:
    """Each endpoint has its own identity and port. If their protocols differ, calls are relayed as TCP."""
    service = parse_upstream_name(name)[0]
    targets = [(pod, target) for pod in pods if (target := _target(pod, port)) is not None]
    protocols = {target.protocol or default_protocol(None, proxy_defaults) for _, target in targets}
    common_protocol = protocols.pop() if len(protocols) == 1 else ""
    config = upstream_config({}, service, defaults)
    return SidecarUpstream(
        name,
        service,
        "",
        0,
        protocol=protocol_of(config) or common_protocol or "tcp",
        endpoints=tuple(
            replace(endpoint_of(pod.sidecar, uses_failing=is_outdated), port_name=target.name or UNSET)
            for pod, target in targets
        ),
        config=config,
        on_demand=True,
        affinity_s=pods[0].affinity_s if pods else 0,
    )
