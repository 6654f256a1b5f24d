"""The transparent proxy part of a sidecar's configuration: its settings, and the upstreams created on demand."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, NamedTuple

from msgspec.structs import replace

from node.agent.proxy_config.kubernetes_routes import Configure, NewFeed, RouteFeeds
from node.agent.proxy_config.on_demand import OnDemandUpstream
from node.agent.proxy_config.upstream_feed import UpstreamFeed
from node.backend.selection.proxy_mode import outbound_port
from node.backend.state_reads.live_views import View, ViewSet
from node.config.agent_options import AgentOptions
from raftstate.acl import READ, Authorizer
from raftstate.entries.kinds.mesh import is_mesh_only
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.transparent import (
    AMBIGUOUS,
    CLUSTER_IP,
    ON_DEMAND_MAX,
    MeshService,
    TransparentConfig,
    parse_upstream_name,
    restriction,
)
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.values.address import LOOPBACK, host_port, is_ip
from raftstate.model.values.clusters import (
    split_qualified_name,
)
from raftstate.model.values.name_case import name_key
from raftstate.model.values.wording import join_names

Entry = Mapping[str, Any] | None
UNREADABLE_MAX = 100
SHARED_ADDRESSES_MAX = 5
_UNNAMED_SERVICE = "\0"
_WILDCARDS = {"0.0.0.0": LOOPBACK, "::": "::1"}


class _Directory(NamedTuple):
    """The mesh's services as one token may see them."""

    rows: tuple[MeshService, ...] | None = None
    token: Authorizer | None = None
    visible: tuple[MeshService, ...] = ()
    restricted: tuple[str, ...] = ()
    """See `_restrictions`: of the services that the token may not read."""
    restricted_ports: tuple[int, ...] = ()


def _directory_for(token: Authorizer, rows: tuple[MeshService, ...]) -> _Directory:
    visible = []
    hidden = []
    for row in rows:
        if token.allows("service", row.service, READ):
            visible.append(_for_proxies(row))
        else:
            hidden.append(row)
    restricted = {item for row in hidden for item in _restrictions(row)}
    ports = {row.port for row in hidden if row.hosts}
    return _Directory(rows, token, tuple(visible), tuple(sorted(restricted)), tuple(sorted(ports)))


def _is_ambiguous(service: str) -> bool:
    """Whether a service's virtual address may have been resolved for another spelling.

    Apps resolve names in lower case, so the calls to the address of ``DB`` may be meant for ``Db``.
    """
    return service != name_key(service)


def _dns_port(proxy: ServiceProxy, proxy_defaults: Entry) -> int:
    """Return the port of the sidecar's DNS resolver; 0 if none is set, or it is invalid."""
    return resolve_settings(proxy.config, None, proxy_defaults).transparent_dns_port


def _agent_dns(options: AgentOptions) -> tuple[str, int] | None:
    """Return where a sidecar on this host reaches the agent's DNS."""
    address = next(iter(options.dns_addresses), "")
    return (_WILDCARDS.get(address, address), options.dns_port) if address else None


class TransparentFeed:
    """Watches the virtual addresses and the on-demand upstreams, while the proxy is in transparent mode."""

    calls_mesh_names = True
    accepts_other_spellings = True
    """Whether the proxy accepts a certificate in another spelling than its upstream's."""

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
        self._upstreams: dict[str, OnDemandUpstream] = {}
        self.routes = RouteFeeds(view_set, new_feed if self.calls_mesh_names else None)
        self._last_inputs: object = None
        self._addresses: View | None = None
        self._directory = _Directory()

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
        self.routes.entries = (defaults, proxy_defaults)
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
        rows = self._addresses.typed(MeshService)
        token = self._authorizer()
        if self._directory.rows is not rows or self._directory.token is not token:
            self._directory = _directory_for(token, rows)
        return TransparentConfig(
            outbound_port=port,
            dns_port=_dns_port(proxy, proxy_defaults),
            mesh_destinations_only=is_mesh_only(mesh),
            services=self._directory.visible,
            restricted=self._directory.restricted,
            restricted_ports=self._directory.restricted_ports,
            domains=self._options.dns_domains,
            agent_dns=_agent_dns(self._options),
            agent_ports=self._options.api_ports,
            agent_on_loopback=self._options.api_on_loopback,
        )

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
        visible = self._directory.visible
        if len(visible) >= len(rows):
            return ()
        hidden = {row.name for row in rows} - {row.name for row in visible}
        return tuple(sorted(hidden)[:UNREADABLE_MAX])

    @property
    def feeds(self) -> list[UpstreamFeed]:
        """The feeds of the on-demand upstreams."""
        return [item.feed for item in self._upstreams.values()] + self.routes.chains

    @property
    def has_unknown_upstreams(self) -> bool:
        """Whether the last call of :meth:`upstreams` omitted one that still waits for data."""
        return not self.routes.are_loaded or any(item.config is None for item in self._upstreams.values())

    @property
    def is_preloading(self) -> bool:
        """Whether a sidecar's first update should wait for further upstreams."""
        return False

    def _locate(self, name: str) -> tuple[str, str]:
        """Return the service and cluster of a `MeshService.name`."""
        service, cluster = split_qualified_name(name)
        row = self._row_of(name)
        if cluster and (row is None or row.imported):
            return service, cluster
        return name, ""

    def _row_of(self, name: str) -> MeshService | None:
        return None if self._addresses is None else self._addresses.by_key(MeshService).get(name.lower())

    def _routed_instances(self, name: str) -> tuple[str, ...]:
        """Return the instances of the `ClusterIpRoute` that has this upstream, if any."""
        row = self._row_of(parse_upstream_name(name)[0]) if CLUSTER_IP in name else None
        if row is None:
            return ()
        return next((route.instances for route in row.routes if route.upstream(row.name) == name), ())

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
        is_unchanged = inputs is not None and (inputs, proxy, token) == self._last_inputs
        self._last_inputs = inputs, proxy, token
        before = self._upstreams
        self._upstreams = {}
        self.routes.watch(self.wanted, self._addresses)
        result: list[SidecarUpstream | None] = []
        for name in self._resolvable_names():
            if name in self.routes and token.allows("service", parse_upstream_name(name)[0], READ):
                result.append(self.routes.upstream(name, token, configure))
                continue
            item = before.get(name)
            routed = self._routed_instances(name)
            if item is None or item.is_stale or not is_unchanged or item.routed != routed:
                service, cluster = self._locate(parse_upstream_name(name)[0])
                if not token.allows("service", service, READ):
                    result.append(_unreadable_upstream(name, service))
                    continue
                if item is None or item.destination != (service, cluster):
                    item = OnDemandUpstream(name, (service, cluster), self._view_set, self._new_feed)
                    item.feed.calls_any_spelling = self.accepts_other_spellings and _is_ambiguous(service)
                item.routed = routed
                item.update(proxy, configure)
            self._upstreams[name] = item
            result.append(self._config_of(name, item))
        for name, item in before.items():
            if self._upstreams.get(name) is not item:
                item.feed.close()
        return list(filter(None, result))

    def _resolvable_names(self) -> Sequence[str]:
        """Return the wanted names, without those of ClusterIPs while their routes are not known."""
        if self._addresses is None:
            return ()
        if self._addresses.is_loaded:
            return self.wanted
        return [name for name in self.wanted if CLUSTER_IP not in name]

    def _config_of(self, name: str, item: OnDemandUpstream) -> SidecarUpstream | None:
        """Return an upstream's configuration, with an error if its address belongs to several instances."""
        if item.config is None or parse_upstream_name(name)[1] != AMBIGUOUS:
            return item.config
        return replace(item.config, error=shared_addresses(item.destination[0], self._directory.visible))


def _unreadable_upstream(name: str, service: str) -> SidecarUpstream:
    error = f"the sidecar's ACL token lacks service:read on {service!r}; add it to the token's policy"
    return SidecarUpstream(name, service, "", 0, error=error, on_demand=True)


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
