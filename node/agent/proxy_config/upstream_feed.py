"""The configuration of one upstream of a sidecar, built from views of the catalog."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from node.agent.proxy_config.mesh_gateway_paths import GatewayPaths, callers_mode
from node.agent.proxy_config.plan_instances import PlanInstances
from node.agent.proxy_config.port_tables import PortTableFeed
from node.backend.acl.queries import SEPARATOR, SINGLE_ROW_KEY
from node.backend.selection.peer_plans import PeerPlan
from node.backend.selection.port_routing import PortRouting, chain_port, target_key
from node.backend.selection.proxy_settings import upstream_config, upstream_overrides, upstream_protocol
from node.backend.selection.upstreams import Resolution, resolve
from node.backend.state_reads.live_views import View, ViewSet
from node.config.agent_options import AgentOptions
from proxy.authz import compile_policy
from proxy.clusters.settings import panic_threshold
from raftstate.entries.compiler import plain_plan
from raftstate.model.proxy.plan import ROW_PREFIXES, TABLES, Plan
from raftstate.model.proxy.protocol import protocol_of
from raftstate.model.proxy.sidecar import Endpoint, GatewayListener, SidecarUpstream
from raftstate.model.rows.catalog import CatalogService, ServiceInstance, Upstream
from raftstate.model.rows.intention import ANY_PORT, Intention
from raftstate.model.rows.mesh_gateway import RegisteredModes
from raftstate.model.values.clusters import peer_of, service_key
from raftstate.model.values.identity import Identity
from raftstate.model.values.keyed_changes import changed_items, with_items
from raftstate.model.values.listener_name import is_listener

NOT_CACHED = "its configuration is not in the agent's cache; waiting for a server"
_TABLE_BY_PREFIX = {prefix: table for table, prefix in ROW_PREFIXES.items()}


class UpstreamFeed:
    """Keeps one upstream's configuration current: resolves it to a service, then watches that service."""

    def __init__(
        self, upstream: Upstream, source: Identity, app_port: int, options: AgentOptions, view_set: ViewSet
    ) -> None:
        """``source`` is the sidecar's identity, and ``app_port`` is the port of its app."""
        self._upstream = upstream
        self._source = source
        self._app_port = app_port
        self.listener: GatewayListener | None = None
        """Set if the upstream represents a gateway's listener."""
        self.bypasses_chain = False
        """Whether the upstream has all instances of its service, regardless of routers, splitters and resolvers."""
        self.calls_any_spelling = False
        """Whether the app may mean another spelling of the service than the upstream's."""
        self._options = options
        self._has_changed = True
        view_set = ViewSet(view_set, self._mark_changed)
        self._view_set = view_set
        self._cached: tuple[object, SidecarUpstream] | None = None
        """The last result of `cached`, and its inputs."""
        self._by_name: View | None = None
        self._proxies: View | None = None
        """The proxies that serve this name. An external service may have a gateway but no catalog instance."""
        self._on_port: View | None = None
        name = upstream.destination_name or upstream.upstream_name
        self._cluster = upstream.cluster(options.datacenter)
        if not self._cluster and (not upstream.destination_name or upstream.destination_port):
            self._by_name = view_set.acquire("catalog.service", {"service": name})
            self._proxies = view_set.acquire("health.connect", {"service": name})
        if not self._cluster and upstream.destination_port:
            self._on_port = view_set.acquire("catalog.services_by_port", {"port": upstream.destination_port})
        self._key = service_key(name, self._cluster)
        self._port_tables: PortTableFeed | None = None
        """None if the upstream's calls name no port."""
        self.port_routing: PortRouting | None = None
        """The ports in the last configuration, if they are watched."""
        if upstream.destination_port_name:
            self.watch_ports()
        self._resolution = Resolution()
        self._is_resolved = False
        self._chain: PlanView | None = None
        """The traffic plan (compiled discovery chain) of the service that the upstream resolves to."""
        self._peer_plan = PeerPlan(view_set)
        self._instances = PlanInstances(view_set)
        self._paths = GatewayPaths(view_set)

    @property
    def name(self) -> str:
        """The upstream's name in the sidecar's configuration."""
        return self._upstream.label

    @property
    def mirror_targets(self) -> tuple[str, ...]:
        """The services to which a listener's routes mirror requests."""
        plan = self._chain.plan() if self._chain is not None else None
        return plan.mirror_targets if plan is not None else ()

    @property
    def route_hosts(self) -> set[str]:
        """The hosts that a listener's routes match."""
        plan = self._chain.plan() if self._chain is not None else None
        return {host for route in plan.http_routes.values() for host in route.hosts} if plan is not None else set()

    def _mark_changed(self) -> None:
        self._has_changed = True

    @property
    def is_stale(self) -> bool:
        """Whether its views have changed since the last `configuration`."""
        return self._has_changed or self._instances.is_stale

    def cached(
        self, inputs: object, configure: Callable[[UpstreamFeed], SidecarUpstream | None]
    ) -> SidecarUpstream | None:
        """Return ``configure(self)``, which runs again only after a change of the feed or of these ``inputs``."""
        inputs = inputs, self._upstream, self._app_port, self.listener
        if self._cached is not None and not self.is_stale and self._cached[0] == inputs:
            return self._cached[1]
        config = configure(self)
        self._cached = None if config is None else (inputs, config)
        return config

    def watch_ports(self) -> None:
        """Have calls keep their port at every target. Unless the upstream names one, it is the service's default."""
        if self._port_tables is None:
            self._port_tables = PortTableFeed(self._view_set)
            self._port_tables.watch((self._key,))

    def update_settings(self, upstream: Upstream, app_port: int) -> None:
        """Update what can change while the destination stays the same: the listener, settings and app port."""
        self._upstream = upstream
        self._app_port = app_port

    def add_former_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Record the instances that the sidecar used before its stream opened."""
        self._instances.add_former_endpoints(endpoints)
        self._has_changed = True

    def resolve(self, sources: View | None) -> bool:
        """Resolve the upstream to a service. Return False until the necessary views have received their data.

        ``sources`` holds the intentions with this sidecar as their source, if an upstream is specified by port.
        """
        upstream = self._upstream
        required_views = [self._by_name, self._proxies, self._on_port, sources if upstream.destination_port else None]
        self._is_resolved = all(view is None or view.is_loaded for view in required_views)
        if not self._is_resolved:
            return False
        resolution = self._resolution_with(sources)
        if upstream.destination_port_name and self._port_tables is not None:
            port = chain_port(upstream.destination_port_name, self._port_tables.table(self._key))
            resolution = replace(resolution, port=port)
        if resolution != self._resolution or (self._chain is None and resolution.service):
            if replace(resolution, port=self._resolution.port) == self._resolution:
                self._release_chain()  # the instances of the former plan may still have calls
            else:
                self._release_plan()
            if resolution.service and not resolution.loopback_port:
                params = {"service": resolution.service, "datacenter": self._options.datacenter}
                if self._cluster:
                    params["cluster"] = self._cluster
                if resolution.port:
                    params["port"] = resolution.port
                query = "gateway.plan" if is_listener(resolution.service) else "discovery.chain"
                self._chain = PlanView(self._view_set.acquire(query, params))
                self._instances.prefetch(service_key(resolution.service, self._cluster))
        self._resolution = resolution
        return True

    def configuration(
        self, defaults: dict[str, Any] | None, *, partial: bool = False, is_outdated: bool = False
    ) -> SidecarUpstream | None:
        """Return the configuration; None while the plan or the instances are not known.

        ``defaults``: the ``service-defaults`` of the sidecar's own service. ``partial``: fail closed instead of
        returning None. A service with unknown instances then has no endpoints, and an upstream with an unknown plan
        has an error.
        ``is_outdated``: the agent has lost its leader, so an instance that has failed a check may have recovered.
        """
        self._has_changed = False
        upstream = self._upstream
        resolution = self._resolution
        result = SidecarUpstream(
            name=self.name,
            service=resolution.service,
            bind_address=upstream.bind_address,
            bind_port=upstream.local_bind_port,
            protocol=protocol_of(upstream.config) or "tcp",
            loopback_port=resolution.loopback_port,
            error=resolution.error,
            denied=resolution.denied,
            config=upstream_config(upstream.config, resolution.service, defaults, peer_of(self._cluster)),
            listener=self.listener,
            overrides=upstream_overrides(defaults) if self.listener is not None else {},
        )
        unavailable = msgspec.structs.replace(result, error=NOT_CACHED) if partial else None
        if not self._is_resolved:
            return unavailable
        if self._chain is None:
            return result
        plan = self._chain.plan()
        plan = plan and self._peer_plan.complete(plan, allow_unknown=partial)
        if plan is not None and self.bypasses_chain:
            plan = self._plain_plan(plan)
        if plan is not None and self._port_tables is not None:
            routing = self._route_ports(plan, self._port_tables, partial=partial)
            self.port_routing = routing
            if routing is None:
                return None
            port = self._called_port(routing)
            plan = routing.plan_for(port)
            result = msgspec.structs.replace(result, default_ports=routing.default_ports(port))
        if self.calls_any_spelling:
            self._instances.in_any_spelling = resolution.service
        self._instances.use_failing(is_outdated or panic_threshold(result.config) > 0)
        if plan is None or not self._instances.update(plan.targets, allow_unknown=partial):
            return unavailable
        result = self._with_plan(plan, result)
        return msgspec.structs.replace(result, deregistered=self._instances.deregistered(routed=not result.error))

    def _route_ports(self, plan: Plan, feed: PortTableFeed, *, partial: bool) -> PortRouting | None:
        """Return a plan with its port tables; None while they are not known."""
        targets = list(map(target_key, plan.targets.values()))
        feed.watch((self._key, *targets))
        # A plan that leads elsewhere does not wait for the cluster that the upstream names.
        required = targets if self._cluster else (self._key, *targets)
        if not (partial or all(map(feed.is_loaded, required))):
            return None
        return PortRouting(plan, feed.table(self._key), {key: feed.table(key) for key in targets})

    def _called_port(self, routing: PortRouting) -> str:
        if self._upstream.destination_port_name:
            return self._upstream.destination_port_name
        return "" if self.bypasses_chain else routing.default

    def _plain_plan(self, plan: Plan) -> Plan:
        """Return the plan for all instances of the service, with the protocols of its full ``plan``."""
        service = self._resolution.service
        port = self._resolution.port
        plain = plain_plan(service, self._options.datacenter, self._cluster, plan.protocol, port)
        protocols = next((item.port_protocols for item in plan.targets.values() if item.service == service), ())
        if not protocols:
            return plain
        targets = {id: msgspec.structs.replace(item, port_protocols=protocols) for id, item in plain.targets.items()}
        return msgspec.structs.replace(plain, targets=targets)

    def with_gateway_paths(
        self,
        config: SidecarUpstream,
        modes: RegisteredModes,
        defaults: dict[str, Any] | None,
        proxy_defaults: dict[str, Any] | None,
        *,
        partial: bool,
    ) -> SidecarUpstream | None:
        """Add the mesh gateways for the upstream's remote targets; None while they are not known."""
        targets = self._instances.remote_services
        mode = callers_mode(modes, self.name, config.service, peer_of(self._cluster), defaults, proxy_defaults)
        paths = self._paths.update(targets, mode, allow_unknown=partial)
        if paths is None:
            return None
        return msgspec.structs.replace(config, gateway_paths=paths) if paths else config

    def _with_plan(self, plan: Plan, result: SidecarUpstream) -> SidecarUpstream:
        """Return the upstream with its service's plan and instances."""
        instances = self._instances
        if plan.error:
            return msgspec.structs.replace(result, error=plan.error)
        if self.listener is None and (error := instances.remote_error):
            result = msgspec.structs.replace(result, error=error)
        protocol = upstream_protocol(result.config, instances.protocol, plan)
        if plan.default:
            (endpoints,) = instances.endpoints.values()
            return msgspec.structs.replace(result, protocol=protocol, endpoints=endpoints)
        if self.listener is not None:
            plan = msgspec.structs.replace(plan, targets=instances.targets)
        return msgspec.structs.replace(result, protocol=protocol, plan=plan, targets=instances.endpoints)

    def close(self) -> None:
        """Release all views."""
        self._paths.close()
        self._release_plan()
        if self._port_tables is not None:
            self._port_tables.watch(())
        for view in (self._by_name, self._proxies, self._on_port):
            if view is not None:
                self._view_set.release(view)

    def _release_chain(self) -> None:
        if self._chain is not None:
            self._view_set.release(self._chain.view)
        self._chain = None

    def _release_plan(self) -> None:
        self._release_chain()
        self._peer_plan.close()
        self._instances.close()
        self._instances = PlanInstances(self._view_set)

    def _resolution_with(self, sources: View | None) -> Resolution:
        upstream = self._upstream
        if self._cluster:
            return Resolution(service=upstream.destination_name or upstream.upstream_name)
        names = (
            {row.service_name for row in self._by_name.typed(CatalogService)} if self._by_name is not None else set()
        )
        if self._proxies is not None and self._proxies.rows:
            names.add(upstream.destination_name or upstream.upstream_name)
        on_port = self._on_port.typed(ServiceInstance) if self._on_port is not None else ()
        if sources is None:
            policy = compile_policy((), self._options.default_allow)
        else:
            policy = sources.memo(
                f"policy, allows by default: {self._options.default_allow}",
                lambda: compile_policy(sources.typed(Intention), self._options.default_allow, port=ANY_PORT),
            )
        return resolve(upstream, self._source, self._app_port, names, on_port, policy)


class UpstreamSet:
    """One feed per registered upstream. An upstream keeps its feed while its destination is unchanged."""

    def __init__(self, new_feed: Callable[[Upstream], UpstreamFeed]) -> None:
        self._new_feed = new_feed
        self._feeds: dict[tuple[object, ...], UpstreamFeed] = {}
        self._inputs: tuple[Sequence[Upstream], int] | None = None

    def update(self, upstreams: Sequence[Upstream], app_port: int) -> list[UpstreamFeed]:
        """Return the feeds of these upstreams, and close all others. ``app_port`` is the app's port."""
        if (upstreams, app_port) == self._inputs:
            return self.feeds
        self._inputs = upstreams, app_port
        before = self._feeds
        self._feeds = {}
        occurrences = Counter[tuple[object, ...]]()
        for item in upstreams:
            port = item.destination_port_name or item.destination_port
            destination = item.destination_name, port, item.upstream_name, item.cluster("")
            occurrences[destination] += 1
            key = (*destination, occurrences[destination])
            feed = before.pop(key) if key in before else self._new_feed(item)
            self._feeds[key] = feed
            feed.update_settings(item, app_port)
        for feed in before.values():
            feed.close()
        return self.feeds

    @property
    def feeds(self) -> list[UpstreamFeed]:
        """The feeds from the last call to `update`."""
        return list(self._feeds.values())


class PlanView:
    """Assembles a plan from its rows: one, or many for a gateway's listener. Unchanged parts keep their identity."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._rows: dict[str, Any] = {}
        self._tables: dict[str, dict[str, Any]] = {table: {} for table in TABLES}
        self._plan: Plan | None = None

    def plan(self) -> Plan | None:
        """Return the plan; None while it is not known."""
        if (rows := self.view.mapped("plan", _decode_row)) is not self._rows:
            self._assemble(rows)
        return self._plan

    def _assemble(self, rows: dict[str, Any]) -> None:
        changes: dict[str, dict[str, Any]] = {table: {} for table in TABLES}
        for row_key, value in changed_items(self._rows, rows).items():
            if row_key != SINGLE_ROW_KEY:
                prefix, _, key = row_key.partition(SEPARATOR)
                changes[_TABLE_BY_PREFIX[prefix]][key] = value
        self._rows = rows
        self._tables = {table: with_items(self._tables[table], changes[table]) for table in TABLES}
        self._plan = rows.get(SINGLE_ROW_KEY)
        if self._plan is not None and len(rows) > 1:
            self._plan = msgspec.structs.replace(self._plan, **self._tables)


def _decode_row(key: str, row: Any) -> Any:
    if isinstance(row, msgspec.Struct):
        return row  # the server runs in this process
    return msgspec.convert(
        row, Plan if key == SINGLE_ROW_KEY else TABLES[_TABLE_BY_PREFIX[key.partition(SEPARATOR)[0]]]
    )
