"""Builds the sections of one sidecar's configuration from views of the catalog."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from node.config.agent_options import AgentOptions
from node.proxycfg.cache.sidecars import SidecarViews
from node.proxycfg.caller_trust import CallerTrustFeed
from node.proxycfg.gateway_certificates import GatewayCertificates
from node.proxycfg.ingress_gateway import GatewayListeners
from node.proxycfg.jwt_providers import JwtProviders, required_by_intentions, required_by_routes
from node.proxycfg.key_sets import KeySets
from node.proxycfg.leaf import LeafEntry, LeafManager
from node.proxycfg.mesh_gateway import MeshGatewayRoutes
from node.proxycfg.older_proxies import remote_targets, without_remote_endpoints
from node.proxycfg.request_rules import RequestRules
from node.proxycfg.terminating_gateway import ExternalServices, without_gateways
from node.proxycfg.traffic import (
    default_protocol,
    exposed_paths,
    exposes_checks,
    mode_of,
    normalize_config,
    protocol_of,
    sidecar_config,
)
from node.proxycfg.transparent import IntendedUpstreamsFeed, TransparentFeed
from node.proxycfg.upstream_feed import UpstreamFeed, UpstreamSet
from node.reads.live_views import View, ViewSet
from raftstate.chain.kinds.mesh import normalization_of
from raftstate.chain.permissive import is_permissive
from raftstate.model.address import listen_address
from raftstate.model.catalog import (
    GATEWAYS,
    KIND_MESH_GATEWAY,
    KIND_TERMINATING_GATEWAY,
    ServiceInstance,
    ServiceProxy,
    Upstream,
)
from raftstate.model.certificates import CARoots, Revocation
from raftstate.model.clusters import LinkedTrust, describe_cluster, peer_of
from raftstate.model.expose import Expose
from raftstate.model.identity import Identity
from raftstate.model.intention import Intention, by_precedence
from raftstate.model.mesh_gateway import RegisteredModes
from raftstate.model.sidecar import (
    Endpoint,
    SidecarSelf,
    SidecarUpstream,
    settings_of,
)
from raftstate.model.sidecar_changes import Accepts
from raftstate.model.transparent import TRANSPARENT


class SidecarSections:
    """The inputs of a sidecar's configuration. Its views are held from `open` until `close`."""

    def __init__(
        self,
        options: AgentOptions,
        views: SidecarViews,
        leaves: LeafManager,
        row: ServiceInstance,
        exposed: Expose,
        key_sets: KeySets,
        gateway: str,
        on_change: Callable[[], None],
    ) -> None:
        """``gateway`` is the kind of gateway, or empty for a sidecar.

        An API gateway's upstreams are the listeners in its entry. A terminating gateway has none.
        """
        if row.proxy is None:
            raise ValueError("a sidecar's registration has a Proxy")
        self._options, self._leaves, self._row, self._proxy = options, leaves, row, row.proxy
        self._exposed, self._gateway, self._on_change = exposed, gateway, on_change
        self._listeners: GatewayListeners | None = None
        self._certificates: GatewayCertificates | None = None
        self._external: ExternalServices | None = None
        self._routes: MeshGatewayRoutes | None = None
        self.gateway_modes = RegisteredModes()
        self.namespaced = False
        """Whether the app has its own network namespace. This implies transparent mode and ``Expose.Checks``."""
        self.registered_port: Callable[[], int] = lambda: 0
        """Returns the port in the app's own registration; 0 if there is none."""
        self.supports_gateways = False
        """Whether the sidecar supports terminating gateways. Older releases do not."""
        self.supports_clusters = False
        """Whether the sidecar can verify the certificates of other clusters. Older releases cannot."""
        self._unreachable_targets: dict[str, str] = {}
        """By upstream: a target in another cluster, if the sidecar does not support those."""
        self.accepts = Accepts.NONE
        """Which incremental updates the sidecar accepts instead of whole sections."""
        self._upstreams: list[UpstreamFeed] = []
        self._views, self._view_set = views, ViewSet(views, self._on_change)
        self.providers = JwtProviders(key_sets, self._view_set, self._on_change)

        def feed_of(upstream: Upstream, view_set: ViewSet = self._view_set) -> UpstreamFeed:
            return UpstreamFeed(upstream, self._identity, self._proxy.local_service_port, options, view_set)

        self._registered_upstreams, self._mirrors = UpstreamSet(feed_of), UpstreamSet(feed_of)
        """The registered upstreams, and the targets of mirrored requests."""
        self._feed_of = feed_of
        self.transparent = TransparentFeed(options, self._view_set, feed_of, self._on_change)
        self.transparent.want(views.on_demand)
        self._sources: View | None = None
        """The intentions with this sidecar as their source; watched only if an upstream is specified by port."""
        # Views that `open` acquires:
        self._roots: View
        self._defaults: View
        self._proxy_defaults: View
        self._mesh: View
        self._rules: RequestRules
        self._intentions: DestinationIntentions
        self._revocations: View
        self._linked_trust: View
        self._trust: CallerTrustFeed
        self._identity = Identity(
            service=self._proxy.destination_service_name, instance=self._proxy.destination_service_id
        )

    @property
    def proxy_id(self) -> str:
        """The ID under which the sidecar is registered."""
        return self._row.id

    @property
    def has_pending_certificates(self) -> bool:
        """Whether a gateway is still waiting for certificates of its listeners."""
        return bool(self._certificates and self._certificates.pending)

    def leaf_entry(self) -> LeafEntry:
        """Return the entry that holds the sidecar's leaf certificate."""
        return self._leaves.entry(self._proxy.destination_service_name, self._identity.instance)

    def exposes_checks(self, *, with_defaults: bool) -> bool:
        """Whether the registration sets ``Expose.Checks``, or, ``with_defaults``, a configuration entry does."""
        return self._exposed.checks or (
            with_defaults and exposes_checks(self._defaults.row, self._proxy_defaults.row)
        )

    def describe_cluster_calls(self) -> str:
        """Describe the calls that fail for a sidecar that does not support other clusters."""
        targets = sorted(set(self._unreachable_targets.values()))
        of_peers = self._intentions.of_peers
        peers = {row.source_peer for row in of_peers.typed(Intention)} if of_peers is not None else set()
        callers = [
            describe_cluster(row.cluster)
            for row in self._linked_trust.typed(LinkedTrust)
            if self._proxy.local_service_port and peer_of(row.cluster) in ("", *peers)
        ]
        problems = (("cannot call", targets), ("rejects calls from", callers))
        return "; ".join(f"{verb} {', '.join(names)}" for verb, names in problems if names)

    def update(self, row: ServiceInstance, proxy: ServiceProxy, exposed: Expose) -> None:
        """Use a changed registration."""
        self._row, self._proxy, self._exposed = row, proxy, exposed

    def derive_upstreams(self) -> None:
        """In transparent mode, derive the upstreams from intentions instead of waiting for the proxy to ask."""
        if not self._gateway:
            self.transparent = IntendedUpstreamsFeed(self._options, self._view_set, self._feed_of, self._on_change)
            self.transparent.enabled = True

    def add_former_endpoints(self, departed: Mapping[str, Iterable[Endpoint]]) -> None:
        """Record the instances that the sidecar used before this stream opened, by upstream."""
        for upstream in (*self._upstreams, *self.transparent.feeds):
            if endpoints := departed.get(upstream.name):
                upstream.add_former_endpoints(endpoints)
                self.transparent.invalidate()
                self._on_change()

    def open(self, leaf: LeafEntry) -> None:
        """Acquire the views."""
        service = self._proxy.destination_service_name
        self._roots = self._view_set.acquire("connect.roots")
        self._defaults = self._view_set.acquire("config.get", {"kind": "service-defaults", "name": service})
        self._proxy_defaults = self._view_set.acquire("config.get", {"kind": "proxy-defaults", "name": "global"})
        self._mesh = self._view_set.acquire("config.get", {"kind": "mesh", "name": "mesh"})
        self._rules = RequestRules(self._view_set)
        self._intentions = DestinationIntentions(self._view_set, service, self._identity.instance)
        self._revocations = self._view_set.acquire("connect.revocations")
        self._linked_trust = self._view_set.acquire("connect.linked_trust")
        is_ingress = self._gateway in GATEWAYS
        self._trust = CallerTrustFeed(service, self._options.datacenter, self._view_set, is_ingress=is_ingress)
        if self._gateway == KIND_TERMINATING_GATEWAY:
            self._external = ExternalServices(service, self._view_set)
        elif self._gateway == KIND_MESH_GATEWAY:
            self._routes = MeshGatewayRoutes(self._view_set, self._views, self._on_change)
        elif is_ingress:
            address = str(settings_of(self._proxy.config).get("bind_address") or "")
            certificates = self._certificates = GatewayCertificates(
                service,
                self._options.node,
                self._views.call_operator,
                self._view_set,
                self._on_change,
                leaf,
                self._views,
            )
            self._listeners = GatewayListeners(
                self._identity,
                address,
                self._options,
                self._view_set,
                certificates,
                lambda hosts: self._leaves.require_hosts(leaf, hosts),
            )

    async def close(self) -> None:
        """Release the views. Also works if `open` failed."""
        self.providers.close()
        for source in (*self._upstreams, *self.transparent.feeds, self._external):
            if source is not None:
                source.close()
        self._view_set.release_all()
        for closing in (self._listeners, self._routes):
            if closing is not None:
                await closing.close()

    def build(self, leaf: LeafEntry, *, partial: bool) -> dict[str, Any]:
        """Return the sections by name, with None for one that is not known yet.

        With ``partial``, a section leaves out what is not known, where that fails closed.
        """
        service, rules = self._proxy.destination_service_name, self._loaded_rules
        bundle = next(iter(self._roots.typed(CARoots)), None)
        revocations = self._revocations
        self._upstreams = self._current_upstreams()
        self._unreachable_targets.clear()
        upstreams: list[SidecarUpstream | None] = [self._upstream(item, partial) for item in self._upstreams]
        if self._listeners is not None and not self._listeners.is_loaded:
            upstreams.append(None)
        transparent = self._transparent_section()
        inputs = self._defaults.row, self._proxy_defaults.row, self._entries_loaded, self.gateway_modes, partial
        upstreams += self.transparent.upstreams(
            self._proxy, lambda item: self._upstream(item, partial), inputs if self.supports_clusters else None
        )
        self._intentions.watch_peers(self._has_peers)
        ordered_intentions = self._intentions.current(with_peers=self.supports_clusters, partial=partial)
        if not (self._linked_trust.is_loaded or partial):
            ordered_intentions = None  # there may be peers, whose calls in flight would be closed
        external = self._external_sections(partial)
        egress_jwts = self._external.jwt_requirements() if self._external is not None else ()
        trust = self._trust.current(external.get("external") or ())
        return {
            "self": self._self_section(bundle) if bundle is not None and self._entries_loaded else None,
            "leaf": leaf.leaf,
            "roots": _bundle(bundle) if bundle is not None and bundle.roots else None,
            # Withhold intentions until the headers to strip are known. Meanwhile the sidecar denies all calls.
            "intentions": ordered_intentions if self._trust.is_loaded else None,
            "jwt_providers": self.providers.for_requirements(
                (
                    *required_by_intentions(ordered_intentions),
                    *egress_jwts,
                    *(required_by_routes(upstreams) if self._listeners else ()),
                ),
                allow_unknown=partial,
            )
            if ordered_intentions is not None
            else None,
            "default_allow": self._options.default_allow,
            "mode": mode_of(self._defaults.row, self._proxy_defaults.row) if self._entries_loaded else None,
            "revocations": revocations.typed(Revocation) if revocations.is_loaded else None,
            "limits": rules.limits(service, self._defaults.row) if rules is not None else None,
            "tests": rules.tests(service) if rules is not None else None,
            "upstreams": None if None in upstreams else tuple(upstreams),
            "registered": True,
            **({"trust": trust} if trust is not None else {}),
            **external,
            **transparent,
            **(self._routes.sections(partial=partial) if self._routes is not None else {}),
            **self._linked_trust_section(partial),
        }

    @property
    def _has_peers(self) -> bool:
        return any(peer_of(row.cluster) for row in self._linked_trust.typed(LinkedTrust))

    def _linked_trust_section(self, partial: bool) -> dict[str, Any]:
        view = self._linked_trust
        if not self.supports_clusters or (partial and not view.is_loaded):
            return {}
        return {"linked_trust": view.typed(LinkedTrust) if view.is_loaded else None}

    def _transparent_section(self) -> dict[str, Any]:
        if self._gateway or not self.transparent.enabled:
            return {}
        entries = self._defaults.row, self._proxy_defaults.row, self._mesh.row
        proxy = msgspec.structs.replace(self._proxy, mode=TRANSPARENT) if self.namespaced else self._proxy
        return {"transparent": self.transparent.config(proxy, *entries) if self._entries_loaded else None}

    @property
    def _loaded_rules(self) -> RequestRules | None:
        return self._rules if self._rules.is_loaded and self._entries_loaded else None

    def _external_sections(self, partial: bool) -> dict[str, Any]:
        if self._external is None:
            return {}
        rules = self._loaded_rules if self._linked_trust.is_loaded or partial else None
        self._external.watch_peers(self.supports_clusters and self._has_peers)
        defaults = self._proxy_defaults.row
        services = self._external.services(defaults, rules, omit_unknown=partial) if rules is not None else None
        return {"hosts": self._external.hosts(), "external": services}

    def _match_params(self, side: str) -> dict[str, str]:
        return {"by": side, "name": self._proxy.destination_service_name, "instance": self._identity.instance}

    def _current_upstreams(self) -> list[UpstreamFeed]:
        if self._listeners is not None:
            feeds = list(self._listeners.feeds())
            for feed in feeds:
                feed.resolve(None)  # its plan names the mirror targets
            return feeds + self._mirror_targets(*(target for feed in feeds for target in feed.mirror_targets))
        if self._sources is None and any(upstream.destination_port for upstream in self._proxy.upstreams):
            self._sources = self._view_set.acquire("intentions.match", self._match_params("source"))
        port = self._proxy.local_service_port
        return self._registered_upstreams.update(self._proxy.upstreams, port) + self._mirror_targets()

    def _mirror_targets(self, *from_routes: str) -> list[UpstreamFeed]:
        """Return the upstreams that receive mirrored requests, including those to a gateway's external services."""
        services = [self._proxy.destination_service_name]
        if self._external is not None:
            services += filter(self._external.includes, self._rules.services_with_tests())
        from_entries = (target for service in services for target in self._rules.mirror_targets(service, time.time()))
        targets = sorted({*from_entries, *from_routes})
        upstreams = [Upstream(target, upstream_name=f"copies for {target}") for target in targets]
        return self._mirrors.update(upstreams, self._proxy.local_service_port)

    @property
    def _entries_loaded(self) -> bool:
        return self._defaults.is_loaded and self._proxy_defaults.is_loaded and self._mesh.is_loaded

    def _self_section(self, bundle: CARoots) -> SidecarSelf:
        row, proxy = self._row, self._proxy
        defaults, proxy_defaults = self._defaults.row, self._proxy_defaults.row
        config = sidecar_config(normalize_config(proxy.config), defaults, proxy_defaults)
        if proxy_defaults and (proxy_defaults.get("AccessLogs") or {}).get("Enabled"):
            config = {**config, "access_logs": proxy_defaults["AccessLogs"]}
        permissive = is_permissive(defaults, proxy_defaults) and proxy.local_service_port and not self._gateway
        return SidecarSelf(
            proxy_id=row.id,
            service=proxy.destination_service_name,
            service_id=proxy.destination_service_id,
            node=row.node,
            datacenter=self._options.datacenter,
            trust_domain=bundle.trust_domain,
            public_address=row.address or self._options.address,
            public_port=row.port,
            local_address=proxy.local_service_address or "127.0.0.1",
            local_port=proxy.local_service_port,
            protocol=protocol_of(proxy.config) or default_protocol(defaults, proxy_defaults) or "tcp",
            zone=row.locality.get("Zone", "") or row.locality.get("zone", "") or self._options.zone,
            config=config,
            listen_address=listen_address(config, row.address, self._options.address_for_proxies),
            exposed=exposed_paths(self._exposed.paths, defaults, proxy_defaults),
            normalization=normalization_of(self._mesh.row),
            plaintext_port=(self.registered_port() or proxy.local_service_port) if permissive else 0,
        )

    def _upstream(self, upstream: UpstreamFeed, partial: bool) -> SidecarUpstream | None:
        """Return an upstream's configuration; None while it is not known."""
        if not (upstream.resolve(self._sources) or partial) or not self._entries_loaded:
            return None
        config = upstream.configuration(self._defaults.row, flat=self.accepts < Accepts.ALL, partial=partial)
        if config is not None and not self.supports_gateways:
            config = without_gateways(config)
        if config is not None and not self.supports_clusters:
            self._unreachable_targets.update((config.name, item.description) for item in remote_targets(config.plan))
            config = without_remote_endpoints(config)
        elif config is not None:
            entries = self._defaults.row, self._proxy_defaults.row
            config = upstream.with_gateway_paths(config, self.gateway_modes, *entries, partial=partial)
        if config is None or upstream not in self._mirrors.feeds:
            return config
        return msgspec.structs.replace(config, mirror_only=True)


def _bundle(roots: CARoots) -> tuple[str, ...]:
    """Return the trusted root certificates, the active one first."""
    ordered = sorted(roots.roots, key=lambda root: (not root.active, root.id))
    return tuple(root.root_cert for root in ordered)


class DestinationIntentions:
    """Withdrawing an export removes the peer's intentions, so the proxy closes its calls.

    The peers' intentions are a separate query, because an older agent would apply them to local services.
    """

    def __init__(self, view_set: ViewSet, service: str, instance: str | None = None) -> None:
        self._view_set = view_set
        self._params = {"name": service} if instance is None else {"name": service, "instance": instance}
        self.local = view_set.acquire("intentions.match", {"by": "destination", **self._params})
        self.of_peers: View | None = None
        """Watched only while the cluster has a peer."""

    def watch_peers(self, has_peers: bool) -> None:
        """Start or stop watching the peers' intentions."""
        if has_peers and self.of_peers is None:
            self.of_peers = self._view_set.acquire("intentions.peers", self._params)
        elif not has_peers and self.of_peers is not None:
            self._view_set.release(self.of_peers)
            self.of_peers = None

    def current(self, *, with_peers: bool, partial: bool = False) -> tuple[Intention, ...] | None:
        """Return the intentions in evaluation order; None while they are unknown.

        With ``partial``, peers are denied while their intentions are unknown.
        """
        local, of_peers = self.local, self.of_peers if with_peers else None
        if not local.is_loaded or not (of_peers is None or of_peers.is_loaded or partial):
            return None
        if of_peers is None or not of_peers.rows:
            return local.memo("by precedence", lambda: by_precedence(local.typed(Intention)))
        return by_precedence((*local.typed(Intention), *of_peers.typed(Intention)))
