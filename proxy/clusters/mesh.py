# mypy: disable-error-code="explicit-override"
"""The cluster behind an upstream: instances of mesh services, reached over mTLS."""

import asyncio
import random
from time import monotonic

from proxy.channels.peer_channel import NonMuxChannel
from proxy.channels.socket_channel import dial_with_poller
from proxy.clusters.balancer import Balancer, BalancerOptions, Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.clusters.gateway_dialer import via_of
from proxy.clusters.session_pool import SessionPool
from proxy.clusters.settings import UpstreamSettings, http_options, resolvers_by_target
from proxy.errors import ConnectFailed
from proxy.mux.session import MuxSession
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.plan import HTTP_PROTOCOLS, Plan, ResolverNode, target_id
from raftstate.model.proxy.sidecar import Endpoint, SidecarSelf, SidecarUpstream, drains_after_deregistration, key_of
from raftstate.model.rows.mesh_gateway import GatewayPath
from raftstate.model.rows.ports import ONLY_DEFAULT_PORT
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.model.values.clusters import qualified_name
from raftstate.model.values.keyed_changes import changed_items
from raftstate.model.values.listener_name import is_listener

LOCAL_APP_OPTIONS = BalancerOptions(enforced_share=0.0, server_errors_to_eject=0)
"""Disables ejection for an upstream that is the local app, because there is no other instance to use."""


class MeshCluster(Cluster):
    """The instances of every target in one upstream's routing plan (its compiled discovery chain)."""

    def __init__(self, name: str, sessions: SessionPool, metrics: Metrics, tasks: Tasks) -> None:
        super().__init__(name, tasks, sessions.memory, sessions.poller)
        self.sessions = sessions
        self.settings = UpstreamSettings({}, None)
        self.options = http_options(name, {})
        self._metrics = metrics
        self._spec: SidecarUpstream | None = None
        self._source = ""
        self._paths: dict[str, GatewayPath] = {}
        self._endpoints: dict[str, tuple[Endpoint, ...]] = {}
        self._resolvers: dict[str, ResolverNode] = {}
        self._settings_key: object = None
        """The inputs from which all balancers' options were derived, apart from their resolvers."""

    def update(self, spec: SidecarUpstream | None, me: SidecarSelf | None) -> set[Key]:
        """Apply a new configuration; return the instances that no longer exist.

        An instance that still exists, but is unused because the routing plan or the service changed, is not returned,
        so that its calls in flight can finish. It is returned later if the agent reports it as deregistered. Gateways
        that drain after deregistration are not returned either.
        """
        previous_spec, self._spec = self._spec, spec
        self._source = me.service if me is not None else ""
        if spec is not None:
            self.settings = UpstreamSettings(spec.config, me, http=spec.protocol in HTTP_PROTOCOLS)
            self.settings.balancer = self.settings.balancer._replace(affinity_s=spec.affinity_s)
            self.options = http_options(spec.service or self.name, _limits_config(spec))
            self.default_ports = spec.default_ports
            self.by_service = spec.listener is not None
            self.overrides = {service: http_options(service, config) for service, config in spec.overrides.items()}
        endpoints = _targets(spec, me)
        changed = changed_items(self._endpoints, endpoints)
        self._endpoints = endpoints
        self._configure_balancers(list(changed), me)
        removed_keys = {key_of(endpoint) for endpoint in (spec.deregistered if spec is not None else ())}
        for id, current in changed.items():
            removed_keys.update(self._update_target(id, current, previous_spec))
        if spec is not None and spec.gateway_paths != self._paths:
            self._set_paths(spec.gateway_paths)
        self.balancer = self.balancers[next(iter(endpoints))] if endpoints else Balancer(random.random)
        self.keys = frozenset().union(*[balancer.instances for balancer in self.balancers.values()])
        if self.sessions.reconnector.unresponsive:
            self.set_unresponsive(self.sessions.reconnector.unresponsive)
        return {
            key for key in removed_keys - self.keys if not (key.gateway and drains_after_deregistration(key.instance))
        }

    def _set_paths(self, paths: dict[str, GatewayPath]) -> None:
        self._paths = paths
        for balancer in self.balancers.values():
            for key, instance in balancer.instances.items():
                if key.cluster:
                    self.sessions.reroute(key, via_of(instance.endpoint, paths))

    def _configure_balancers(self, changed: list[str], me: SidecarSelf | None) -> None:
        """Create balancers for new targets, and update the options of those whose resolver or settings changed."""
        spec = self._spec
        is_local_app = spec is not None and spec.loopback_port != 0
        settings_key: object = None
        if spec is not None:
            settings_key = (
                spec.config,
                spec.overrides,
                spec.protocol,
                spec.affinity_s,
                spec.mesh_name,
                is_local_app,
                me,
            )
        resolvers = resolvers_by_target(_plan_of(spec))
        changed += (
            changed_items(self._resolvers, resolvers) if settings_key == self._settings_key else self._endpoints
        )
        self._resolvers, self._settings_key = resolvers, settings_key
        for id in changed:
            if id in self._endpoints:
                balancer = self.balancers[id] = self.balancers.get(id) or Balancer(random.random)
                balancer.service, balancer.subset = _breakdown_names(spec, id)
                balancer.options = (
                    LOCAL_APP_OPTIONS if is_local_app else self._settings_for(id, me).balancer_of(resolvers.get(id))
                )

    def _settings_for(self, id: str, me: SidecarSelf | None) -> UpstreamSettings:
        """Return the settings of a target: its service's override, if it has one."""
        spec = self._spec
        target = spec.plan.targets.get(id) if spec is not None and spec.plan is not None else None
        if spec is None or target is None or target.service not in spec.overrides:
            return self.settings
        return UpstreamSettings(spec.overrides[target.service], me, http=spec.protocol in HTTP_PROTOCOLS)

    def _update_target(
        self, id: str, endpoints: tuple[Endpoint, ...] | None, previous_spec: SidecarUpstream | None
    ) -> list[Key]:
        """Set a target's endpoints, or remove the target if they are None; return instances that no longer exist."""
        spec = self._spec
        if endpoints is None:
            balancer = self.balancers.pop(id)
            return list(balancer.instances) if spec is None or not spec.service else []
        removed_keys = [instance.key for instance in self.balancers[id].update(endpoints, monotonic())]
        if spec is None or spec.error or (previous_spec is not None and previous_spec.loopback_port):
            return []
        old_plan, plan = previous_spec.plan if previous_spec is not None else None, _plan_of(spec)
        return (
            removed_keys if old_plan is None or plan is None or old_plan.targets.get(id) == plan.targets[id] else []
        )

    def ready_session(self, instance: Instance) -> MuxSession | None:
        return self.sessions.ready(instance.key)

    def silent_since(self, instance: Instance) -> float:
        return self.sessions.reconnector.silent_since.get(instance.key, monotonic())

    async def connect(self, instance: Instance, *, http2: bool = False) -> MuxSession | NonMuxChannel:
        key, options = instance.key, instance.owner.options
        if options is not LOCAL_APP_OPTIONS:
            via = via_of(instance.endpoint, self._paths)
            result = await self.sessions.connect(key, options.connect_timeout_s, http2=http2, via=via)
            if key.port_name and isinstance(result, NonMuxChannel):
                result.abort()
                raise ConnectFailed("refused", f"{key.instance} {ONLY_DEFAULT_PORT}")
            return result
        channel, namespace = NonMuxChannel(), self.sessions.app_namespace
        host = key.address if namespace is None else namespace.app_host(key.address, key.port)
        source = None if namespace is None else namespace.tcp_socket
        try:
            async with asyncio.timeout(self.settings.connect_timeout_s):
                await dial_with_poller(self.sessions.poller, channel, host, key.port, source)
        except (OSError, TimeoutError) as error:
            text = f"the local app at {host_port(key.address, key.port)} is unreachable: {error or 'timeout'}"
            raise ConnectFailed("app-down", text) from error
        return channel

    def count(self, name: str, reason: str = "") -> None:
        destination = self._spec.destination if self._spec is not None else ""
        extra = {"reason": reason} if reason else {}
        self._metrics.count(name, 1, upstream=self.name, source=self._source, destination=destination, **extra)


def _limits_config(spec: SidecarUpstream) -> dict[str, object]:
    """Return the settings that contain an upstream's limits. A gateway's TCP listener uses its target's override."""
    if spec.protocol not in HTTP_PROTOCOLS and spec.plan is not None:
        for target in spec.plan.targets.values():
            return spec.overrides.get(target.service, spec.config)
    return spec.config


def _breakdown_names(spec: SidecarUpstream | None, id: str) -> tuple[str, str]:
    """Return the service and the subset under which the calls to a target are counted."""
    if spec is None or spec.loopback_port:
        return "", ""
    if spec.plan is None:
        return spec.mesh_name or spec.service, ""
    target = spec.plan.targets[id]
    return "" if is_listener(target.service) else qualified_name(target.service, target.cluster), target.subset


def _plan_of(spec: SidecarUpstream | None) -> Plan | None:
    return spec.plan if spec is not None and not spec.loopback_port else None


def _targets(spec: SidecarUpstream | None, me: SidecarSelf | None) -> dict[str, tuple[Endpoint, ...]]:
    """Return an upstream's endpoints by target id."""
    if spec is None:
        return {}
    if spec.plan is not None and not spec.loopback_port:
        return {id: spec.targets.get(id, ()) for id in spec.plan.targets}
    endpoints = spec.endpoints
    if spec.loopback_port:
        host = (me.local_address if me else "") or LOOPBACK
        endpoints = (
            Endpoint(me.node if me else "", spec.loopback_address or host, spec.loopback_port, spec.service, ""),
        )
    return {target_id(spec.service, me.datacenter if me else ""): endpoints}
