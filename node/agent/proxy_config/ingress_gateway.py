"""The configuration of an API or ingress gateway. Each listener in its entry is represented as an upstream."""

from collections.abc import Iterator
from typing import override

import msgspec

from node.agent.proxy_config.builder import ConfigBuilder, KindPart
from node.agent.proxy_config.gateway_certificates import GatewayCertificates
from node.agent.proxy_config.jwt_providers import required_by_routes
from node.agent.proxy_config.leaf import LeafEntry
from node.agent.proxy_config.upstream_feed import UpstreamFeed
from node.backend.selection.proxy_settings import with_gateway_limits
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.gateway_hosts import required_hosts
from raftstate.entries.ingress import (
    INGRESS,
    listeners_of,
    routed_hosts,
)
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE, HTTP_01, HTTP_PORT, AcmeEntry, challenge_for
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.entries.upstream_limits import gateway_limits
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.proxy.sidecar import GatewayListener, ListenerCertificate, ListenerTls, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import certificates_of
from raftstate.model.rows.acme import AcmeChallenge
from raftstate.model.rows.catalog import Upstream
from raftstate.model.values.listener_name import ACME_LISTENER, listener_service

ALL_IPV4 = "0.0.0.0"


def ingress_listener(
    listener: Listener, certificates: tuple[ListenerCertificate, ...], challenges: tuple[AcmeChallenge, ...] = ()
) -> GatewayListener:
    """Return the configuration that a gateway needs to serve a listener with these certificates."""
    tls = listener.tls if listener.uses_tls and not listener.is_passthrough else None
    return GatewayListener(
        tls=ListenerTls(
            certificates, tls.min_version, tls.max_version, tls.cipher_suites, tls.client_validation, tls.alpn
        )
        if tls is not None
        else None,
        head_bytes_max=listener.max_request_headers_kb * 1024,
        trusted_proxies=listener.trusted_proxies,
        challenges=challenges,
        hostname=listener.host_pattern,
        tls_passthrough=listener.is_passthrough,
        accept_proxy_protocol=listener.accepts_proxy_protocol,
        send_proxy_protocol=listener.proxy_protocol.send if listener.proxy_protocol is not None else "",
    )


class IngressGatewayBuilder(ConfigBuilder):
    """Watches one gateway's ``api-gateway`` or ``ingress-gateway`` entry."""

    @override
    def open(self, leaf: LeafEntry) -> None:
        """Acquire the views."""
        super().open(leaf)
        name = self._service
        views = self._views
        view_set = self._view_set
        self._address = resolve_settings(self.proxy.settings.config).bind_address
        """Empty if the listeners bind to all addresses."""
        self._certificates = GatewayCertificates(
            name, self._options.node, views.call_operator, view_set, self._on_change, leaf, views
        )
        self._resources.push_async_callback(self._certificates.close)
        self._challenges = GatewayChallenges(view_set)
        self._entry = view_set.acquire("config.get", {"kind": API_GATEWAY.name, "name": name})
        self._ingress_entry = view_set.acquire("config.get", {"kind": INGRESS, "name": name})
        self._feeds: dict[str, tuple[Listener, UpstreamFeed]] = {}
        self._retained: GatewayEntry | None = None

    @property
    @override
    def has_pending_certificates(self) -> bool:
        """Whether the gateway is still waiting for certificates of its listeners."""
        return bool(self._certificates.pending)

    @override
    def _build_kind(self, partial: bool) -> KindPart:
        feeds = self._listener_feeds()
        for feed in feeds:
            feed.resolve(None)  # its plan names the mirror targets
        mirrors = self._mirror_upstreams(from_routes=(target for feed in feeds for target in feed.mirror_targets))
        upstreams = [item and self._with_limits(item) for item in self._configure(feeds + mirrors, partial)]
        if not (self._entry.is_loaded and self._ingress_entry.is_loaded):
            upstreams.append(None)
        return KindPart(upstreams, {}, required_by_routes(upstreams))

    def _with_limits(self, upstream: SidecarUpstream) -> SidecarUpstream:
        if upstream.listener is None or upstream.plan is None:
            return upstream
        entry = self._entry.row or self._ingress_entry.row or {}
        return with_gateway_limits(upstream, gateway_limits(entry.get("Defaults")), upstream.plan.service_limits)

    def _listener_feeds(self) -> list[UpstreamFeed]:
        """Return the upstream of each listener."""
        spec = self._spec()
        before = self._feeds
        self._feeds = {}
        for listener in self._challenges.listeners_of(spec):
            existing = before.get(listener.name)
            if existing is None or existing[0].port != listener.port:
                existing = listener, self._new_listener_feed(listener)
            else:
                del before[listener.name]
            certificates = self._certificates.for_listener(listener)
            if certificates is None:  # keep serving the current certificates until the new keys arrive
                certificates = certificates_of(existing[1].listener)
            settings = ingress_listener(listener, certificates, self._challenges.pending())
            existing[1].listener = msgspec.structs.replace(settings, also_ipv6=not self._address)
            self._feeds[listener.name] = listener, existing[1]
        for _, feed in before.values():
            feed.close()
        return [feed for _, feed in self._feeds.values()]

    def _spec(self) -> GatewayEntry:
        if self._entry.row is None and self._ingress_entry.row is not None:
            spec, hosts = self._ingress_entry.memo("listeners", self._ingress_gateway_listeners)
        else:
            spec = self._entry.memo("listeners", self._api_gateway_listeners)
            hosts = frozenset(required_hosts(spec.listeners, self._route_hosts))
        self._leaves.require_hosts(self._leaf, hosts)
        if spec is not self._retained:
            self._retained = spec
            self._certificates.retain(spec.listeners)
        return spec

    def _api_gateway_listeners(self) -> GatewayEntry:
        return GatewayEntry(listeners=msgspec.convert(self._entry.row or {}, GatewayEntry).served_listeners)

    def _route_hosts(self, listener: Listener) -> set[str]:
        return self._feeds[listener.name][1].route_hosts if listener.name in self._feeds else set()

    def _ingress_gateway_listeners(self) -> tuple[GatewayEntry, frozenset[str]]:
        """Return the listeners of the ``ingress-gateway``, and the hosts that its leaf certificate must cover."""
        spec = msgspec.convert(listeners_of(self._service, self._ingress_entry.row), GatewayEntry)
        return spec, frozenset(routed_hosts(self._ingress_entry.row))

    def _new_listener_feed(self, listener: Listener) -> UpstreamFeed:
        upstream = Upstream(
            destination_name=listener_service(self._service, listener.name),
            upstream_name=listener.name or f"port {listener.port}",
            local_bind_address=self._address or ALL_IPV4,
            local_bind_port=listener.port,
        )
        return UpstreamFeed(upstream, self._identity, 0, self._options, self._view_set)


class GatewayChallenges:
    """Watches the pending challenges of all certificates, because a host may resolve to any gateway."""

    def __init__(self, view_set: ViewSet) -> None:
        self._views = view_set
        self._pending: View | None = None
        self._entries: dict[str, View] = {}

    def pending(self) -> tuple[AcmeChallenge, ...]:
        """Return the pending challenges."""
        if self._pending is None:  # acquired on first use
            self._pending = self._views.acquire("public_certificates.challenges")
        return self._pending.typed(AcmeChallenge)

    def listeners_of(self, spec: GatewayEntry) -> tuple[Listener, ...]:
        """Return a gateway's listeners.

        A listener for HTTP-01 challenges is added if a certificate needs them and there is no plain HTTP listener.
        """
        has_http = any(listener.is_http and listener.tls is None for listener in spec.listeners)
        in_use = any(listener.port == HTTP_PORT or listener.name == ACME_LISTENER for listener in spec.listeners)
        if (
            has_http
            or in_use
            or all(challenge_for(item, spec.listeners) != HTTP_01 for item in self._acme_entries(spec))
        ):
            return spec.listeners
        return (*spec.listeners, Listener(ACME_LISTENER, HTTP_PORT))

    def _acme_entries(self, spec: GatewayEntry) -> Iterator[AcmeEntry]:
        for listener in spec.listeners:
            for item in listener.tls.certificates if listener.tls is not None else ():
                if item.kind == ACME_CERTIFICATE.name:
                    if item.name not in self._entries:
                        params = {"kind": item.kind, "name": item.name}
                        self._entries[item.name] = self._views.acquire("config.get", params)
                    yield from self._entries[item.name].typed(AcmeEntry)
