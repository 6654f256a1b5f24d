"""One upstream: the connections of its clients, wired to its pipeline, router and mesh cluster.

A *call* is the unit of load balancing: a whole TCP connection (:mod:`proxy.router.tcp`), or one HTTP request.
"""

import asyncio
import logging
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice

from proxy.clusters.balancer import Instance, Key
from proxy.clusters.mesh import MeshCluster
from proxy.clusters.pools import HTTP2_PROTOCOLS
from proxy.clusters.session_pool import SessionPool
from proxy.clusters.settings import ignored_settings
from proxy.config.configuration import GRACE_PERIOD_S, REMOVED_UPSTREAM_DRAIN_S, Configuration
from proxy.filters.chain import build_pipeline
from proxy.filters.context import FilterContext
from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.http.manager import ConnectionManager, DownstreamConnection
from proxy.http.options import HttpOptions
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.stalled_calls import find_stalled_call
from proxy.message.head import RequestHead
from proxy.net.channel import Channel
from proxy.net.tasks import Tasks
from proxy.router.h1 import RoutedHttp1Connection
from proxy.router.h2 import RoutedHttp2Connection
from proxy.router.router import Router
from proxy.router.routes import Routing
from proxy.router.tcp import AppConnection, ClientConnection, TcpCall, TcpCalls
from proxy.telemetry.calls import CallTelemetry
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.request_history import RequestHistory
from proxy.telemetry.silent_clients import SilentClients
from proxy.telemetry.upstream import UpstreamTelemetry
from raftstate.model.proxy.observations import APP_CLIENT_ERROR, APP_REGRESSION
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.proxy.traffic import RefusalKind
from raftstate.model.proxy.transparent import CLUSTER_IP, DIALED_WITHOUT_SIDECAR, parse_upstream_name

log = logging.getLogger("lictor.proxy.outbound")

SAMPLED_CONNECTIONS = 32
"""How many connections are inspected to tell whether a listener has traffic."""
STREAMS_MAX = 1_000_000
"""Maximum concurrent streams per app connection. A gRPC channel uses a single connection, and would queue further
calls without an error. The circuit breaker and the memory budget are the effective limits."""
RESETS_MAX = 20_000
"""Lets the app cancel as many calls at once as the circuit breaker admits by default."""


class Upstream:
    """Serves the connections that the local app makes to one upstream."""

    def __init__(
        self,
        name: str,
        config: Configuration,
        sessions: SessionPool,
        metrics: Metrics,
        tasks: Tasks,
        telemetry: CallTelemetry,
    ) -> None:
        self.name = name
        """The upstream's name in the registration; the destination service's name is in ``spec``."""
        self.spec: SidecarUpstream | None = None
        self.cluster = MeshCluster(name, sessions, metrics, tasks)
        self.router = Router(self.cluster, UpstreamTelemetry(name, metrics, telemetry.outbound))
        self.connections: set[ClientConnection] = set()
        self.http_counters = HttpCounters()
        self.http_counters.on_success = self._record_success
        self.http_counters.on_client_error = self._classify_client_error
        self._requests = RequestHistory(is_ingress=False)
        self._outcomes_at_tick = 0
        self.leaving: dict[Key, float] = {}
        """The instances that get no new calls and are draining, with the monotonic time at which each left."""
        self._config = config
        self._tracer = telemetry.tracer
        self._tcp = TcpCalls(self.router, self.connections)
        self._http: ConnectionManager | None = None
        """Set up for the first HTTP connection."""
        self._filter_context: FilterContext | None = None

    # Configuration

    def update(self, spec: SidecarUpstream | None) -> None:
        """Apply a new configuration. The instances that have left begin to drain."""
        before, self.spec, router = self.spec, spec, self.router
        if spec is not None and (before is None or before.config != spec.config):
            for text in ignored_settings(spec.config)[:20]:
                log.warning("upstream %s: ignoring the setting %s", self.name, text[:300])
        removed_keys = self.cluster.update(spec, self._config.self)
        self.cluster.options = replace(self.cluster.options, http=self._http_options(self.cluster.options.http))
        router.telemetry.update(spec, self._config.self)
        was_http = router.protocol in HTTP_PROTOCOLS
        self._update_routes(spec)
        self.configure_http()
        if was_http and router.protocol not in HTTP_PROTOCOLS:
            self._retire_http_connections()
        if was_http != (router.protocol in HTTP_PROTOCOLS):
            router.telemetry.silent_clients = SilentClients()
        router.limits_changed()
        if spec is not None and (
            before is None or (before.ports, before.target_ports) != (spec.ports, spec.target_ports)
        ):
            self._close_other_ports(spec, before)
        if (
            spec is not None
            and before is not None
            and {*spec.default_ports.values()} - {*before.default_ports.values()}
        ):
            router.renew_pools()  # their connections may lead to a former default port
        if spec is not None and before is not None and before.service != spec.service:
            self._terminate_later(
                REMOVED_UPSTREAM_DRAIN_S,
                [
                    (connection, connection.instance)
                    for connection in self.connections
                    if connection.instance is not None
                ],
            )
        self.leaving = {key: since for key, since in self.leaving.items() if key not in self.cluster.keys}
        if departed := removed_keys - self.leaving.keys():
            self._start_drains(departed)

    def _start_drains(self, keys: set[Key]) -> None:
        self.leaving |= dict.fromkeys(keys, time.monotonic())
        for pools in self.router.all_pools():
            pools.retire(keys)
        for call, instance in self._calls_to(keys):
            if isinstance(call, TcpCall):
                call.switch_instance(self._removal_reason(instance))

    def end_drains(self) -> set[Key]:
        """Return the instances whose drain time is over. TCP calls to them have :data:`GRACE_PERIOD_S` to finish."""
        cutoff = time.monotonic() - self._config.drain_s
        keys = {key for key, since in self.leaving.items() if since <= cutoff}
        for key in keys:
            del self.leaving[key]
        if keys:
            self._terminate_later(GRACE_PERIOD_S, self._calls_to(keys))
        return keys

    def _calls_to(self, keys: set[Key]) -> list[tuple[ClientConnection, Instance]]:
        return [(call, call.instance) for call in self.connections if call.instance and call.instance.key in keys]

    def _close_other_ports(self, spec: SidecarUpstream, before: SidecarUpstream | None) -> None:
        """Close the connections whose next call could reach another port than their number selects."""
        has_moved = before is not None and spec.moves_default_of(before)
        for connection in list(self.connections):
            number = connection.dialed_port if isinstance(connection, HttpAppConnection) else 0
            if number and spec.port_at(number) != "":
                connection.terminate(f"{number} is not the default port of {self.name}")
            elif has_moved and isinstance(connection, TcpCall) and connection.is_pending:
                connection.terminate(f"the default port of {self.name} has changed")

    def _update_routes(self, spec: SidecarUpstream | None) -> None:
        router = self.router
        routing, router.routing = router.routing, None
        router.error = spec.error if spec is not None else "its instances are not known yet"
        instance = parse_upstream_name(spec.name)[1] if spec is not None and spec.on_demand else ""
        router.error_kind = ""
        if instance and not router.error and not self.cluster.keys:
            address = instance.removeprefix(CLUSTER_IP)
            router.error_kind = RefusalKind.DIALED_INSTANCE.value if address == instance else ""
            router.error = (
                f"the instance {instance} {DIALED_WITHOUT_SIDECAR}"
                if address == instance
                else f"the Kubernetes Service at {address} selects no pod whose sidecar serves its targetPort"
            )
        router.protocol = spec.protocol if spec is not None else "tcp"
        if spec is not None and spec.plan is not None and not spec.loopback_port:
            try:
                if routing is not None:
                    routing.update(spec.plan, self.cluster.balancers)
                router.routing = routing or Routing(spec.plan, self.cluster.balancers, random.random)
                if spec.listener is None and (me := self._config.self) is not None:
                    router.routing.local_client = f"{me.node}/{me.service_id}"
            except ValueError as error:
                router.error = router.error or str(error)

    def configure_http(self) -> None:
        """Build the HTTP options and the pipeline from the current configuration."""
        if self._http is not None:
            self._http.options = self.cluster.options.http
            context = self._filters()
            if context != self._filter_context:
                self._filter_context, self._http.pipeline = context, build_pipeline(context)

    def _http_options(self, options: HttpOptions) -> HttpOptions:
        """Return the options for this upstream's clients."""
        return replace(options, streams_max=STREAMS_MAX, resets_max=RESETS_MAX)

    def _filters(self) -> FilterContext:
        """Return the context from which the pipeline's filters are built."""
        routing = self.router.routing
        return FilterContext(
            self.cluster.options.http.service,
            self._config.self,
            router=self.router,
            has_routes=routing is not None,
            routes_need_jwt=routing is not None and routing.requires_jwt,
            routes_use_cors=routing is not None and routing.uses_cors,
            routes_mirror=routing is not None and routing.mirrors,
            tracer=self._tracer,
            observer=self.router.telemetry.observer,
        )

    # Outcomes of requests

    def _record_success(self, service: str, request: RequestHead, started: float) -> bool:
        return self._requests.record_success(service, request, started)

    def _classify_client_error(self, service: str, request: RequestHead, status: int) -> tuple[str, tuple[str, ...]]:
        has_regressed = self._requests.record_failure(service, request, status, time.monotonic())
        if self._requests.is_failing:
            self.http_counters.on_success = self._record_success
        return APP_REGRESSION if has_regressed else APP_CLIENT_ERROR, ()

    # Connections

    def new_connection(self) -> AppConnection | HttpAppConnection:
        """Return the protocol for a client's connection."""
        if self.router.protocol not in HTTP_PROTOCOLS:
            return AppConnection(self._tcp)
        return HttpAppConnection(self.router.telemetry, self.connections, self._serve_client, self._accepts_http2())

    def _serve_client(self, channel: Channel, http2: bool) -> DownstreamConnection:
        codec = self.serve_http(channel, http2)
        if self.router.protocol not in HTTP_PROTOCOLS:  # it has changed since the connection was accepted
            codec.retire()
        return codec

    def _retire_http_connections(self) -> None:
        """Ask HTTP clients to reconnect, with GOAWAY or ``Connection: close``, so that no request is lost."""
        for connection in list(self.connections):
            if isinstance(connection, HttpAppConnection) and connection.codec is not None:
                connection.codec.retire()

    @property
    def speaks_http2(self) -> bool:
        """Whether the service's protocol is HTTP/2 or gRPC."""
        return self.router.protocol in HTTP2_PROTOCOLS

    def _accepts_http2(self) -> bool:
        return self.speaks_http2

    def _manager(self) -> ConnectionManager:
        if self._http is None:
            self._http = ConnectionManager(self.cluster.options.http, memory=self.cluster.memory)
            self.configure_http()
        return self._http

    def serve_http(self, channel: Channel, http2: bool) -> DownstreamConnection:
        """Serve the requests of a connection."""
        connection = RoutedHttp2Connection if http2 else RoutedHttp1Connection
        client = Client(channel, self.http_counters)
        if isinstance(channel, HttpAppConnection):
            client.dialed = channel.dialed
        return connection(self._manager(), client, self.router)

    def _removal_reason(self, instance: Instance) -> str:
        return f"{instance.key.instance} is no longer an instance of {self.name}"

    def _terminate_later(self, delay_s: float, calls: Sequence[tuple[ClientConnection, Instance]]) -> None:
        if calls:
            asyncio.get_running_loop().call_later(delay_s, self._terminate, calls)

    def _terminate(self, calls: Sequence[tuple[ClientConnection, Instance]]) -> None:
        """End the calls that are still connected to the same instances."""
        for call, instance in calls:
            if call in self.connections and call.instance is instance:
                call.terminate(self._removal_reason(instance))

    def drain(self) -> None:
        """Accept no more requests. HTTP connections close once their requests in flight finish."""
        if self._http is not None:
            self._http.drain()
        for connection in list(self.connections):
            if isinstance(connection, HttpAppConnection) and connection.codec is None:
                connection.terminate("the sidecar is draining")

    def drain_http_connections(self) -> None:
        """Like :meth:`drain`, but only for the current connections."""
        for connection in list(self.connections):
            if isinstance(connection, HttpAppConnection):
                if connection.codec is not None:
                    connection.codec.drain()
                else:
                    connection.terminate(f"its address no longer leads to {self.name}")

    def retire(self) -> None:
        """Close each HTTP connection after its next response."""
        if self._http is not None:
            self._http.retire()

    def tick(self, now: float) -> None:
        """Time out the connections that no instance has accepted. Called every second."""
        self._tcp.tick(now)
        self._requests.tick(time.monotonic())
        self.http_counters.on_success = self._record_success
        for pools in self.router.all_pools():
            pools.tick(now)
        self.router.check_queues()
        self._check_stalls()
        self._check_silent_clients()

    def _check_silent_clients(self) -> None:
        silent_clients = self.router.telemetry.silent_clients
        is_gateway = self.spec is None or self.spec.listener is not None
        if silent_clients.has_sent or is_gateway or self.router.protocol not in HTTP_PROTOCOLS:
            return
        now = time.monotonic()
        connections = (item for item in self.connections if isinstance(item, HttpAppConnection))
        silent_clients.tick(((item.received, now - item.opened_at) for item in connections), time.time())

    def _check_stalls(self) -> None:
        """Look for a stalled call, unless other calls have ended since the last tick."""
        telemetry = self.router.telemetry
        outcomes = self.http_counters.outcomes + telemetry.finished_count()
        if outcomes == self._outcomes_at_tick and (call := find_stalled_call(self.connections, time.monotonic())):
            telemetry.call_stalled(*call)
        self._outcomes_at_tick = outcomes

    def traffic_total(self) -> int:
        """Return a total that grows with successful requests or the bytes of TCP clients, but not with probes."""
        if self.router.protocol != "tcp":
            return sum(count for (_, code, _), count in self.http_counters.requests.items() if 0 < code < 400)
        calls = islice(self.connections, SAMPLED_CONNECTIONS)
        received = sum(call.app.received for call in calls if isinstance(call, TcpCall))
        return self.router.telemetry.stats.bytes_in + received

    def sweep(self) -> None:
        """Close connections that have been idle for too long. Called every 30 seconds."""
        self.router.sweep({item.dialed for item in self.connections if isinstance(item, HttpAppConnection)})
