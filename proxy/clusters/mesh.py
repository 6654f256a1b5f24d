"""The cluster behind an upstream: instances of mesh services, reached over mTLS."""

from __future__ import annotations

import asyncio
import random
from time import monotonic

from proxy.channels.peer_channel import ForeignChannel
from proxy.channels.socket_channel import dial_by
from proxy.clusters.balancer import Balancer, BalancerOptions, Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.clusters.session_pool import SessionPool
from proxy.clusters.settings import UpstreamSettings, http_options, resolver_of
from proxy.errors import ConnectFailed
from proxy.mux.session import MuxSession
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.address import LOOPBACK, host_port
from raftstate.model.plan import HTTP_PROTOCOLS, target_id
from raftstate.model.sidecar import Endpoint, SidecarSelf, SidecarUpstream, key_of

OWN_APP = BalancerOptions(enforced_share=0.0, server_errors_to_eject=0)
"""For an upstream that is our own app: there is no other instance to prefer."""


class MeshCluster(Cluster):
    """The instances of every target of one upstream."""

    def __init__(self, name: str, sessions: SessionPool, metrics: Metrics, tasks: Tasks) -> None:
        super().__init__(name, tasks, sessions.memory)
        self.sessions = sessions
        self.settings = UpstreamSettings({}, None)
        self.options = http_options(name, {})
        self._metrics = metrics
        self._spec: SidecarUpstream | None = None
        self._source = ""

    def update(self, spec: SidecarUpstream | None, me: SidecarSelf | None) -> set[Key]:
        """Apply a new configuration; return the instances that no longer exist.

        An instance that merely gets no more calls, because the plan or the service changed, is not among them: its
        calls in flight may finish. The agent reports it when it is deregistered.
        """
        before, self._spec = self._spec, spec
        self._source = me.service if me is not None else ""
        if spec is not None:
            self.settings = UpstreamSettings(spec.config, me, http=spec.protocol in HTTP_PROTOCOLS)
            self.options = http_options(spec.service or self.name, spec.config)
        own_port = spec.loopback_port if spec is not None else 0
        plan = spec.plan if spec is not None and not own_port else None
        now = monotonic()
        old, self.balancers = self.balancers, {}
        gone = {key_of(endpoint) for endpoint in (spec.deregistered if spec is not None else ())}
        known = not (spec is not None and spec.error) and not (before is not None and before.loopback_port)
        for id, endpoints in _targets(spec, me).items():
            balancer = old.pop(id, None) or Balancer(random.random)
            balancer.options = OWN_APP if own_port else self.settings.balancer_of(resolver_of(plan, id))
            left = {instance.key for instance in balancer.update(endpoints, now)}
            old_plan = before.plan if before is not None else None
            if known and (old_plan is None or plan is None or old_plan.targets.get(id) == plan.targets[id]):
                gone |= left
            self.balancers[id] = balancer
        if spec is None or before is None or not spec.service:
            gone.update(key for balancer in old.values() for key in balancer.instances)
        self.balancer = next(iter(self.balancers.values()), None) or Balancer(random.random)
        self.keys = frozenset().union(*[balancer.instances for balancer in self.balancers.values()])
        return {key for key in gone if key not in self.keys}

    def ready_session(self, instance: Instance) -> MuxSession | None:
        return self.sessions.ready(instance.key)

    async def connect(self, instance: Instance, *, http2: bool = False) -> MuxSession | ForeignChannel:
        key, options = instance.key, instance.owner.options
        if options is not OWN_APP:
            return await self.sessions.connect(key, options.connect_timeout_s, http2=http2)
        channel = ForeignChannel()
        try:
            async with asyncio.timeout(self.settings.connect_timeout_s):
                await dial_by(self.sessions.poller, channel, key.address, key.port)
        except (OSError, TimeoutError) as error:
            text = f"the local app at {host_port(key.address, key.port)} is unreachable: {error or 'timeout'}"
            raise ConnectFailed("app-down", text) from error
        return channel

    def count(self, name: str, reason: str = "") -> None:
        destination = self._spec.service if self._spec is not None else ""
        extra = {"reason": reason} if reason else {}
        self._metrics.count(name, 1, upstream=self.name, source=self._source, destination=destination, **extra)


def _targets(spec: SidecarUpstream | None, me: SidecarSelf | None) -> dict[str, tuple[Endpoint, ...]]:
    """Return an upstream's endpoints by target id."""
    if spec is None:
        return {}
    if spec.plan is not None and not spec.loopback_port:
        return {id: spec.targets.get(id, ()) for id in spec.plan.targets}
    endpoints = spec.endpoints
    if spec.loopback_port:
        host = (me.local_address if me else "") or LOOPBACK
        endpoints = (Endpoint(me.node if me else "", host, spec.loopback_port, spec.service, ""),)
    return {target_id(spec.service, me.datacenter if me else ""): endpoints}
