"""One upstream: the listener's connections, and how they are served.

TCP connections are calls (:mod:`proxy.router.tcp`). On HTTP connections each request is a call of its own
(:mod:`proxy.clusters.h1_pool`, :mod:`proxy.clusters.h2_pool`). All share the service's state
(:mod:`proxy.router.service`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from proxy.clusters.balancer import Instance, Key
from proxy.clusters.h1_pool import Http1Instances
from proxy.clusters.h2_pool import Http2Instances
from proxy.clusters.session_pool import SessionPool
from proxy.clusters.settings import ignored_settings
from proxy.config.configuration import LAST_CALLS_S, LEAVING_S, Configuration
from proxy.http.manager import ConnectionManager, ManagedConnection, OutboundManager
from proxy.listeners.http_connection import HttpAppConnection
from proxy.net.channel import Channel
from proxy.net.tasks import Tasks
from proxy.router.entry2 import OutboundHttp2
from proxy.router.h1 import OutboundConnection
from proxy.router.public_http1 import PublicHttp1Connection, PublicHttp1Instances
from proxy.router.public_http2 import PublicHttp2Connection, PublicHttp2Instances
from proxy.router.service import AppSideConnection, UpstreamService
from proxy.router.tcp import AppConnection, PendingCalls, TcpCall
from proxy.telemetry.metrics import Metrics
from raftstate.model.plan import HTTP_PROTOCOLS
from raftstate.model.sidecar import SidecarSelf, SidecarUpstream

log = logging.getLogger("lictor.proxy.outbound")


class Upstream:
    """One upstream: serves the connections that our app makes to its listener."""

    def __init__(self, name: str, config: Configuration, pool: SessionPool, metrics: Metrics, tasks: Tasks) -> None:
        self.name = name
        self.service = UpstreamService(name, config, pool, metrics, tasks)
        self.pending = PendingCalls()
        self.http1_instances = Http1Instances(self.service)
        self.http2_instances = Http2Instances(self.service)
        self._http1: OutboundManager[Http1Instances] | None = None
        self._http2: OutboundHttp2 | None = None

    def update(self, spec: SidecarUpstream | None, me: SidecarSelf | None) -> list[Key]:
        """Take a new configuration. Return the instances that no longer exist; TCP calls to them have
        :data:`LAST_CALLS_S` to end."""
        service, before = self.service, self.service.spec
        if spec is not None and spec.listener is not None and not service.public:
            http1 = PublicHttp1Instances(service)
            http1.http2 = self.http2_instances = PublicHttp2Instances(service, http1)
            self.http1_instances = http1
        if spec is not None and (before is None or before.config != spec.config):
            for text in ignored_settings(spec.config)[:20]:
                log.warning("upstream %s: nothing acts on the setting %s", self.name, text[:300])
        gone = service.update(spec, me)
        for http in self._http():
            http.use(service.http_options)
        if spec is not None and before is not None and before.service != spec.service:
            left = [(one, one.instance) for one in service.connections if one.instance is not None]
            if left:
                asyncio.get_running_loop().call_later(LEAVING_S, self._cut, left)
        if gone:
            self.http2_instances.retire(gone)
            calls = [(one, one.instance) for one in service.connections if one.instance and one.instance.key in gone]
            for call, instance in calls:
                if isinstance(call, TcpCall):
                    call.leave(self._gone(instance))
            if calls:
                asyncio.get_running_loop().call_later(LAST_CALLS_S, self._cut, calls)
        return list(gone)

    def _gone(self, instance: Instance) -> str:
        return f"{instance.key.instance} is no longer an instance of {self.name}"

    def _cut(self, calls: Sequence[tuple[AppSideConnection, Instance]]) -> None:
        """End the calls that are still with the instances that they were with."""
        for call, instance in calls:
            if call in self.service.connections and call.instance is instance:
                call.cut(self._gone(instance))

    @property
    def http1(self) -> OutboundManager[Http1Instances]:
        """The requests of HTTP/1.1; made for the first connection."""
        if self._http1 is None:
            service = self.service
            self._http1 = OutboundManager(service.http_options, self.http1_instances, service.http_counters)
            self._set_up(self._http1)
        return self._http1

    @property
    def http2(self) -> OutboundHttp2:
        """The requests of HTTP/2; made for the first connection."""
        if self._http2 is None:
            service = self.service
            self._http2 = OutboundHttp2(service.http_options, self.http2_instances, service.http_counters)
            self._set_up(self._http2)
        return self._http2

    def _set_up(self, http: ConnectionManager) -> None:
        service = self.service
        http.memory = service.pool.memory
        http.tracer = service.tracer
        if service.observer is not None:
            http.on_request_ended = service.observe_request

    def _http(self) -> list[OutboundManager[Http1Instances] | OutboundHttp2]:
        return [http for http in (self._http1, self._http2) if http is not None]

    def serve_http(self, channel: Channel, http2: bool) -> ManagedConnection:
        """Serve the requests of a connection."""
        if http2:
            return PublicHttp2Connection(self.http2, channel) if self.service.public else self.http2.serve(channel)
        return (PublicHttp1Connection if self.service.public else OutboundConnection)(self.http1, channel)

    def protocol_factory(self) -> AppConnection | HttpAppConnection:
        """Return the protocol of a connection that our app makes."""
        spec = self.service.spec
        if spec is not None and spec.protocol in HTTP_PROTOCOLS:
            return HttpAppConnection(
                self.service, self.serve_http, takes_http2=self.service.public or spec.protocol != "http"
            )
        return AppConnection(self.service, self.pending)

    def drain(self) -> None:
        """Take no more requests; HTTP connections end with the one that is under way."""
        for http in self._http():
            http.drain()
        for connection in list(self.service.connections):
            if isinstance(connection, HttpAppConnection) and connection.served is None:
                connection.cut("the sidecar is draining")

    def retire(self) -> None:
        """End each HTTP connection with its next response."""
        for http in self._http():
            http.retire()

    def tick(self, now: float) -> None:
        """Time out what no instance accepted. Called every second."""
        self.pending.tick(now)
        self.http1_instances.tick(now)
        self.http2_instances.tick(now)

    def sweep(self) -> None:
        """Close what has been idle for too long. Called every half minute."""
        self.http1_instances.sweep()
        self.http2_instances.sweep()
