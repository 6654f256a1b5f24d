"""The routes of one ingress listener: an upstream whose clients are outside the mesh."""

import asyncio
import time
from collections import deque
from dataclasses import replace
from typing import override

import msgspec

from proxy.clusters.session_pool import SessionPool
from proxy.config.configuration import REMOVED_UPSTREAM_DRAIN_S, Configuration
from proxy.filters.context import FilterContext, IngressSettings
from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.manager import DownstreamConnection
from proxy.http.options import HEAD_BYTES_MAX, HttpOptions
from proxy.limits.fair_shares import FairShares
from proxy.listeners.http_connection import HttpAppConnection
from proxy.listeners.preread import AcceptedSocket
from proxy.listeners.proxied_connection import ProxiedConnection
from proxy.listeners.upstream import SAMPLED_CONNECTIONS, Upstream
from proxy.matching.conditions import DecodedRequest
from proxy.matching.hostnames import Hostnames
from proxy.message.head import RequestHead
from proxy.message.local_reply import ADDRESS_DENIED, HEADER_LIMIT, MALFORMED, NO_ROUTE, LocalReply
from proxy.net.address_lists import AddressLists
from proxy.net.channel import Channel
from proxy.net.tasks import Tasks
from proxy.net.trusted_proxies import TrustedProxies
from proxy.router.ingress_client import IngressClient
from proxy.router.mirror import Mirrors
from proxy.router.route_history import RouteHistory
from proxy.router.route_index import IndexedMatch
from proxy.router.tcp import AppConnection, TcpCall
from proxy.router.virtual_hosts import IngressHttp1Connection, IngressHttp2Connection, VirtualHost
from proxy.telemetry.calls import CallTelemetry
from proxy.telemetry.listener_changes import ListenerChanges
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.request_history import RequestHistory
from raftstate.model.proxy.gateway_filters import ClientAddresses
from raftstate.model.proxy.observations import APP_CLIENT_ERROR
from raftstate.model.proxy.sidecar import GatewayListener, SidecarUpstream
from raftstate.model.rows.acme import challenge_path

REQUESTS_MAX = 10_000
"""Maximum requests in flight at one listener."""
IDLE_TIMEOUT_S = 120.0
"""How long a client may keep a connection without a request."""
HEAD_TIMEOUT_S = 15.0
"""How long a client may take to send the head of a request."""
STREAM_IDLE_TIMEOUT_S = 300.0
"""Idle timeout of a request in flight, unless its route sets one."""

PROBE_BYTES = (0, 33)
"""How many bytes a health check or a probe sends: none, or the HTTP/2 preface and an empty SETTINGS frame."""


class IngressUpstream(Upstream):
    """Adds the stricter limits and the filters that untrusted clients need."""

    def __init__(
        self,
        name: str,
        config: Configuration,
        sessions: SessionPool,
        metrics: Metrics,
        tasks: Tasks,
        telemetry: CallTelemetry,
        mirrors: Mirrors,
    ) -> None:
        super().__init__(name, config, sessions, metrics, tasks, telemetry)
        self.router.telemetry.observer = telemetry.inbound
        self.trusted = TrustedProxies()
        """The load balancers in front of the listener."""
        self._listener = GatewayListener()
        self._history = RouteHistory(self._current_match)
        self._new_connections: deque[AppConnection | HttpAppConnection] | None = None
        """The latest connections. Tracked only after the listener has moved to a new port, until a client uses it."""
        self._requests = RequestHistory(is_ingress=True)
        self._changes = self.router.telemetry.changes = ListenerChanges()
        self.http_counters.on_rejection = self._classify_rejection
        self._settings = IngressSettings(FairShares(REQUESTS_MAX), route_history=self._history)
        self._mirrors = mirrors
        self._client_addresses: ClientAddresses | None = None
        self._tcp.logs_clients = True
        self.virtual_host = VirtualHost(self.router, self._manager, self._client)

    @override
    def update(self, spec: SidecarUpstream | None) -> None:
        listener = spec.listener if spec is not None else None
        if (
            spec is not None
            and self.spec is not None
            and (listener != self._listener or spec.protocol != self.spec.protocol)
        ):
            self._changes.traffic.record(self.traffic_total(), time.monotonic())
            self._changes.traffic.listener_changed(time.monotonic())
        if spec is not None and self.spec is not None and spec.bind_port != self.spec.bind_port:
            self._new_connections = None
        if listener is not None and listener is not self._listener:
            if listener.trusted_proxies != self._listener.trusted_proxies:
                self.trusted = TrustedProxies(listener.trusted_proxies)
            if _connection_settings(listener) != _connection_settings(self._listener):
                self._drain_connections()
            challenges = {
                challenge_path(challenge.token): challenge.key_authorization for challenge in listener.challenges
            }
            self._listener = listener
            self._settings = msgspec.structs.replace(self._settings, acme_challenges=challenges)
        if spec is not None and spec.plan is not None and spec.plan.client_addresses != self._client_addresses:
            self._restrict_clients(spec.plan.client_addresses)
        if spec is not None and spec.plan is not None:
            self._history.update(spec.plan, time.monotonic())
            self._changes.gateway = self._config.self.service if self._config.self is not None else ""
            self._changes.update(self._listener, spec.plan, time.monotonic())
        if spec is not None and spec.protocol != "tcp" and self.router.protocol == "tcp" and self.connections:
            asyncio.get_running_loop().call_later(REMOVED_UPSTREAM_DRAIN_S, self._close_tcp_connections)
        super().update(spec)

    def _close_tcp_connections(self) -> None:
        """Close the connections from before a change to HTTP, because they bypass the routes and their filters."""
        if self.router.protocol != "tcp":
            for connection in list(self.connections):
                if isinstance(connection, TcpCall):
                    connection.terminate("the listener's protocol has changed")

    @override
    def tick(self, now: float) -> None:
        super().tick(now)
        self._history.resume_sampling()
        self._changes.tick(time.monotonic())
        self._changes.traffic.record(self.traffic_total(), time.monotonic())

    def _current_match(self, request: DecodedRequest) -> IndexedMatch | None:
        return self.router.routing.gateway_match(request) if self.router.routing is not None else None

    @override
    def _record_success(self, service: str, request: RequestHead, started: float) -> bool:
        if self._changes.wants_sample:
            self._changes.record_request(request, started)
        # The gateway may respond to a preflight itself, which does not show that the service has this path.
        wants_more = request.method == b"OPTIONS" or self._history.record_success(service, request, started)
        return super()._record_success(service, request, started) or wants_more

    @override
    def _classify_client_error(self, service: str, request: RequestHead, status: int) -> tuple[str, tuple[str, ...]]:
        if entry := self._history.changed_entry_for(service, request, time.monotonic()):
            return APP_CLIENT_ERROR, entry
        return super()._classify_client_error(service, request, status)

    def _classify_rejection(
        self, service: str, request: RequestHead, reply: LocalReply
    ) -> tuple[bool, tuple[str, ...]]:
        if reply.reason is HEADER_LIMIT:
            return False, self._changes.header_limit_entry(time.monotonic())
        is_malformed = reply.reason.origin == MALFORMED
        if is_malformed and not service:
            return self._changes.traffic.record_failure(time.monotonic()), ()
        if not service or reply.reason is NO_ROUTE or reply.status == 429:  # these have rules of their own
            return False, ()
        if is_malformed and (entry := self._history.changed_entry_for(service, request, time.monotonic())):
            return True, entry
        match = self._current_match(DecodedRequest(request)) if self._changes.has_changes else None
        changed_at, entry = self._changes.last_change(match.route if match is not None else "")
        follows_change = bool(entry) and self._requests.succeeded_until(request, changed_at)
        if reply.reason is ADDRESS_DENIED and not follows_change:  # then it was another client that succeeded
            return False, ()
        has_regressed = self._requests.record_failure(
            service, request, reply.status, time.monotonic(), follows_change=follows_change
        )
        if self._requests.is_failing:
            self.http_counters.on_success = self._record_success
        return has_regressed, entry if has_regressed and follows_change else ()

    def calls_total(self) -> int:
        """Return the number of connections and requests served so far."""
        return self.router.telemetry.stats.total + self.http_counters.latency_count

    def track_new_connections(self, enabled: bool) -> None:
        """Start or stop tracking new connections for :meth:`has_new_client`."""
        if not enabled:
            self._new_connections = None
        elif self._new_connections is None:
            self._new_connections = deque(maxlen=SAMPLED_CONNECTIONS)

    def has_new_client(self) -> bool:
        """Whether a tracked connection has sent data, other than that of a probe."""
        return any(connection.received not in PROBE_BYTES for connection in self._new_connections or ())

    def _restrict_clients(self, lists: ClientAddresses | None) -> None:
        """Apply the listener's address lists to new and open TCP connections. For HTTP, a filter applies them."""
        self._client_addresses = lists
        self._tcp.client_addresses = AddressLists(lists) if lists is not None else None
        for connection in list(self.connections):
            if isinstance(connection, TcpCall) and (reason := connection.address_error()):
                connection.terminate(reason)

    def _drain_connections(self) -> None:
        """Make HTTP clients reconnect once their requests in flight have finished."""
        for connection in list(self.connections):
            if isinstance(connection, HttpAppConnection):
                if connection.codec is None:
                    connection.terminate("the listener has changed")
                else:
                    connection.codec.drain()

    def share_port(self, hostname: str, hostnames: Hostnames | None, hosts: dict[str, VirtualHost]) -> None:
        """Record the hostnames on the listener's port; None if no other listener shares the port.

        ``hosts``: the listeners of a shared plaintext port. Each request selects one of them by its ``Host``.
        """
        self.virtual_host.hostnames, self.virtual_host.by_hostname = hostnames if hosts else None, hosts
        self._settings = msgspec.structs.replace(self._settings, hostname=hostname, port_hostnames=hostnames)

    def connection_for(self, accepted: AcceptedSocket) -> AppConnection | HttpAppConnection:
        """Return the protocol for a client's connection."""
        version = self._listener.send_proxy_protocol
        connection = ProxiedConnection(self._tcp, version, accepted) if version else self.new_connection()
        if self._new_connections is not None:
            self._new_connections.append(connection)
        return connection

    @override
    def serve_http(self, channel: Channel, http2: bool) -> DownstreamConnection:
        connection = IngressHttp2Connection if http2 else IngressHttp1Connection
        return connection(self.virtual_host, channel)

    @override
    def _http_options(self, options: HttpOptions) -> HttpOptions:
        return replace(
            options,
            service=self.name,
            head_bytes_max=self._listener.head_bytes_max or HEAD_BYTES_MAX,
            head_timeout_s=HEAD_TIMEOUT_S,
            idle_timeout_s=IDLE_TIMEOUT_S,
            stream_idle_timeout_s=STREAM_IDLE_TIMEOUT_S,
            streams_max=100,
            idle_frames_max=1000,
        )

    @override
    def _filters(self) -> FilterContext:
        config = self._config
        return msgspec.structs.replace(
            super()._filters(),
            ingress=self._settings,
            route_filters=self.router.routing.optional_filters() if self.router.routing else frozenset(),
            client_addresses=self._client_addresses,
            jwt_verifier=config.jwt_verifier,
            claim_headers=config.claim_headers,
            limiter=config.limiter,
            tests=config.tests,
            mirrors=self._mirrors,
            on_rejected=self._rejected,
        )

    def _rejected(self, exchange: Exchange, reply: LocalReply) -> None:
        self.router.telemetry.rejected_by_policy(exchange.route.service if exchange.route else "", reply)

    @override
    def _accepts_http2(self) -> bool:
        return True

    def _client(self, channel: Channel) -> Client:
        return IngressClient(channel, self.http_counters, self.trusted)


def _connection_settings(listener: GatewayListener) -> tuple[object, ...]:
    """Return the settings that are enforced when a connection is established."""
    tls = listener.tls
    checks = None if tls is None else (tls.client_validation, tls.min_version, tls.cipher_suites)
    return checks, listener.tls_passthrough, listener.trusted_proxies, listener.accept_proxy_protocol
