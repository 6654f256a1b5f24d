"""The configuration stream of one sidecar, built from views of the catalog.

A change in a view is sent in the next event loop iteration. A section is sent when it differs from the version sent
last. A section is omitted if it is not known yet because no server was reached. The sidecar then keeps its own copy.
A sidecar that starts without servers has no copy, so it gets the known upstreams, and the others fail closed.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec

from node.agent.cache.sidecars import SidecarViews
from node.agent.caller_trust import CallerTrustFeed
from node.agent.external_services import ExternalServices, without_gateways
from node.agent.gateway_certificates import GatewayCertificates
from node.agent.gateway_listeners import GatewayListeners
from node.agent.intended_upstreams import IntendedUpstreamsFeed
from node.agent.jwt_providers import JwtProviders, required_by_intentions, required_by_routes
from node.agent.key_sets import KeySets
from node.agent.leaf import LeafEntry, LeafManager
from node.agent.mesh_gateway_routes import MeshGatewayRoutes
from node.agent.options import AgentOptions
from node.agent.peer_intentions import DestinationIntentions
from node.agent.remote_upstreams import remote_targets, without_remote_endpoints
from node.agent.request_rules import RequestRules
from node.agent.traffic import (
    default_protocol,
    exposed_paths,
    exposes_checks,
    mode_of,
    normalize_config,
    protocol_of,
    sidecar_config,
)
from node.agent.transparent import TransparentFeed
from node.agent.upstream_feed import UpstreamFeed, UpstreamSet
from node.agent.views import View, ViewSet
from node.tasks import wait_for_event
from raftstate.chain.kinds.mesh import normalization_of
from raftstate.chain.permissive import is_permissive
from raftstate.model.address import listen_address
from raftstate.model.catalog import GATEWAYS, KIND_MESH_GATEWAY, KIND_TERMINATING_GATEWAY, ServiceInstance, Upstream
from raftstate.model.certificates import CARoots, Revocation
from raftstate.model.clusters import LinkedTrust, describe_cluster, peer_of
from raftstate.model.expose import Expose
from raftstate.model.external import ExternalService
from raftstate.model.identity import Identity
from raftstate.model.intention import ALLOW_JWT, ENFORCE, Intention
from raftstate.model.mesh_gateway import RegisteredModes
from raftstate.model.observations import Dependencies, UpstreamState
from raftstate.model.request_limits import LimitShare, RequestLimits
from raftstate.model.request_tests import RequestTests
from raftstate.model.sidecar import (
    Endpoint,
    ProbeRequest,
    SidecarSelf,
    SidecarUpdate,
    SidecarUpstream,
    Watch,
    settings_of,
)
from raftstate.model.sidecar_changes import Accepts, DeltaEncoder
from raftstate.model.transparent import TRANSPARENT

log = logging.getLogger("lictor.agent")

ENVOY_PID = "of Envoy"
"""A placeholder for an Envoy's unknown process ID. Messages then read "pid of Envoy"."""
FIRST_UPDATE_WAIT_S = 3.0
"""How long the first update waits for all sections; after that it is sent with the known sections."""
PROVIDERS_WAIT_S = 0.25
"""How long an update waits for the JWT providers that it requires. Without them, valid JWTs are rejected."""

DEMAND_REPORT_INTERVAL_S = 0.5
"""How often a sidecar reports its demand on shared rate limits."""


@dataclass(frozen=True, slots=True)
class StreamOwner:
    """The process that holds a sidecar's stream. It is named in the error when a second stream is rejected."""

    pid: str
    since: float
    """Unix time."""

    @property
    def is_envoy(self) -> bool:
        """Whether the process is an Envoy."""
        return self.pid == ENVOY_PID

    def __str__(self) -> str:
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.since))
        return f"pid {self.pid or 'unknown'}, since {timestamp}"


class SidecarFeed:
    """The updates for one sidecar. ``close`` ends them, and all views are released when `updates` exits."""

    def __init__(
        self,
        options: AgentOptions,
        views: SidecarViews,
        leaves: LeafManager,
        row: ServiceInstance,
        exposed: Expose = Expose(),  # noqa: B008 - frozen
        *,
        key_sets: KeySets,
        gateway: str = "",
    ) -> None:
        """``gateway`` is the kind of gateway, or empty for a sidecar.

        An API gateway's upstreams are the listeners in its entry. A terminating gateway has none.
        """
        if row.proxy is None:
            raise ValueError("a sidecar's registration has a Proxy")
        self._options, self._leaves, self._row, self._proxy = options, leaves, row, row.proxy
        self._exposed, self._gateway = exposed, gateway
        self._listeners: GatewayListeners | None = None
        self._certificates: GatewayCertificates | None = None
        self._external: ExternalServices | None = None
        self._routes: MeshGatewayRoutes | None = None
        self.gateway_modes = RegisteredModes()
        self.watch: Watch | None = None
        """What the sidecar is asked to report; None if the sidecar sends no reports."""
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
        self.reports_observations = False
        """Whether the sidecar reports its own failures. Envoy and releases before 0.4.0 do not."""
        self.is_older_release = False
        """Whether the sidecar runs an older release."""
        self.accepts = Accepts.NONE
        """Which incremental updates the sidecar accepts instead of whole sections."""
        self._delta_encoder = DeltaEncoder()
        self._shares: tuple[LimitShare, ...] = ()
        """The sidecar's part of each shared rate limit."""
        self._probe_requests: list[ProbeRequest] = []
        """Probe requests that have yet to be sent to the sidecar."""
        self._wake = asyncio.Event()
        self._closed = False
        self._is_registered = True
        self.token_error = ""
        """Why the sidecar's ACL token was rejected; empty while the token is valid."""
        self._suspended = asyncio.Event()
        self._takes_over = False
        self._was_complete = False
        """Whether all sections have been fully known at some point."""
        self._missing = ""
        """The views that were last logged as missing."""
        self._version = 0
        self._updated_at = time.monotonic()
        self._config_version = 0
        """Version of the last update that changed the configuration."""
        self._sent: dict[str, Any] = {}
        self._upstreams: list[UpstreamFeed] = []
        self._views, self._view_set = views, ViewSet(views, self._wake.set)
        self._providers = JwtProviders(key_sets, self._view_set, self._wake.set)

        def feed_of(upstream: Upstream, view_set: ViewSet = self._view_set) -> UpstreamFeed:
            return UpstreamFeed(upstream, self._identity, self._proxy.local_service_port, options, view_set)

        self._registered_upstreams, self._mirrors = UpstreamSet(feed_of), UpstreamSet(feed_of)
        """The registered upstreams, and the targets of mirrored requests."""
        self._feed_of = feed_of
        self.transparent = TransparentFeed(options, self._view_set, feed_of, self._wake.set)
        self.transparent.want(views.on_demand)
        self.is_replaced = False
        """Whether the process is draining after a reload. Its configuration is then not cached."""
        self._sources: View | None = None
        """The intentions with this sidecar as their source; watched only if an upstream is specified by port."""
        # Views that `updates` acquires:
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
    def mode(self) -> str:
        """The intention mode that was sent to the sidecar."""
        return str(self._sent.get("mode", ENFORCE))

    @property
    def plaintext_port(self) -> int:
        """The port at which the sidecar was told to accept plaintext; 0 in strict mode."""
        return int(self._sent["self"].plaintext_port) if "self" in self._sent else 0

    @property
    def external_names(self) -> list[str]:
        """The names of the external services sent to a terminating gateway."""
        return [service.name for service in self._sent.get("external") or ()]

    @property
    def limits(self) -> tuple[RequestLimits, ...]:
        """The rate limits sent to the sidecar, including those of a gateway's external services."""
        own_limits: tuple[RequestLimits, ...] = self._sent.get("limits", ())
        return (*own_limits, *_collect_field(self._sent.get("external"), "limits"))

    @property
    def tests(self) -> tuple[RequestTests, ...]:
        """The faults and mirrors sent to the sidecar, including those of a gateway's external services."""
        own_tests: tuple[RequestTests, ...] = self._sent.get("tests", ())
        return (*own_tests, *_collect_field(self._sent.get("external"), "tests"))

    @property
    def active_rule_names(self) -> str:
        """The names of the entries that currently limit, delay, abort or mirror requests; empty if none do."""
        tests = [test.display_name for test in self.tests if time.time() < test.until]
        return " and ".join([*(limit.display_name for limit in self.limits), *tests])

    @property
    def unsupported_configuration(self) -> str:
        """The configuration that a sidecar of an older release cannot apply; empty if there is none."""
        intentions: tuple[Intention, ...] = self._sent.get("intentions", ())
        requires_jwt = any(
            ALLOW_JWT in (intention.action, *(permission.action for permission in intention.permissions))
            for intention in intentions
        )
        problems = (
            self.active_rule_names and f"{self.active_rule_names}: not applied",
            "requests that require a JWT are rejected" if requires_jwt else "",
        )
        return "; ".join(filter(None, problems))

    @property
    def unsupported_clusters(self) -> str:
        """The calls between clusters that fail because the sidecar does not support them; empty if there are none."""
        if self.supports_clusters or not self._sent:
            return ""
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

    @property
    def exposes_checks(self) -> bool:
        """Whether the registration or the defaults set ``Expose.Checks``."""
        has_entries = "self" in self._sent  # their views do not exist until the feed runs
        return self._exposed.checks or (has_entries and exposes_checks(self._defaults.row, self._proxy_defaults.row))

    def dependencies(self) -> Dependencies:
        """Return the state of the upstreams, listeners and JWT providers in the sidecar's configuration."""
        upstreams = [item for item in self._sent.get("upstreams", ()) if not (item.mirror_only or item.loopback_port)]
        return Dependencies(
            tuple(
                UpstreamState(upstream.name, upstream.destination, upstream.error, on_demand=upstream.on_demand)
                for upstream in upstreams
            ),
            {item.name: item.problem for item in self._sent.get("jwt_providers", ())},
            self._providers.refresh_errors(),
            unreadable=self.transparent.unreadable(),
            local_only=not self.supports_clusters and bool(self._sent),
            narrow_token=self.transparent.has_narrow_token,
        )

    def listeners(self) -> dict[str, SidecarUpstream]:
        """Return a gateway's listeners as they were last sent, by name."""
        upstreams = self._sent.get("upstreams", ())
        return {upstream.name: upstream for upstream in upstreams if upstream.listener is not None}

    def upstreams(self) -> tuple[SidecarUpstream, ...]:
        """Return the upstreams as they were last sent."""
        return tuple(self._sent.get("upstreams", ()))

    def upstream(self, name: str) -> SidecarUpstream | None:
        """Return an upstream as it was last sent."""
        return next((item for item in self._sent.get("upstreams", ()) if item.name == name), None)

    def describe_tests(self, now: float) -> str:
        """Describe the service's active faults and mirrors. ``now`` is in seconds since the epoch."""
        return "; ".join(filter(None, (test.description(now) for test in self.tests)))

    @property
    def version(self) -> int:
        """Version of the last update."""
        return self._version

    def is_current(self, applied: int) -> bool:
        """Whether a sidecar that has applied this version has the current configuration."""
        return applied >= self._config_version

    def update(self, row: ServiceInstance, exposed: Expose) -> None:
        """Apply a changed registration. The sidecar still belongs to the same instance."""
        if row.proxy is not None:
            self._row, self._proxy, self._exposed = row, row.proxy, exposed
            self._wake.set()

    def refresh(self) -> None:
        """Send changed sections now."""
        self._wake.set()

    def set_shares(self, shares: tuple[LimitShare, ...]) -> None:
        """Send the sidecar its part of each shared rate limit."""
        if shares != self._shares:
            self._shares = shares
            self._wake.set()

    def request_probes(self, request: ProbeRequest) -> None:
        """Ask the sidecar to run probes."""
        self._probe_requests.append(request)
        self._wake.set()

    def close(self, *, deregistered: bool = False) -> None:
        """End the stream. If ``deregistered``, the last update tells the sidecar that it was deregistered."""
        self._closed = True
        self._is_registered = self._is_registered and not deregistered
        self._wake.set()

    def suspend(self, token_error: str) -> None:
        """End the stream because the sidecar's ACL token is no longer valid.

        The last update makes the sidecar reject incoming calls, because it can no longer learn of revoked intentions.
        """
        self.token_error = token_error
        self._suspended.set()
        self.close(deregistered=True)

    async def until_suspended(self) -> str:
        """Wait until the stream is suspended, and return ``token_error``."""
        await self._suspended.wait()
        return self.token_error

    def mark_starting(self, *, takes_over: bool) -> None:
        """Record that the sidecar has no configuration yet, so that the cache is used if no server is reachable.

        ``takes_over`` means that the sidecar replaces a process that is still serving. It then gets no configuration
        until all sections are known.
        """
        self._views.is_starting, self._takes_over = True, takes_over

    def derive_upstreams(self) -> None:
        """In transparent mode, derive the upstreams from intentions instead of waiting for the proxy to ask."""
        if not self._gateway:
            self.transparent = IntendedUpstreamsFeed(self._options, self._view_set, self._feed_of, self._wake.set)
            self.transparent.enabled = True

    def add_former_endpoints(self, departed: Mapping[str, Iterable[Endpoint]]) -> None:
        """Record the instances that the sidecar used before this stream opened, by upstream."""
        for upstream in (*self._upstreams, *self.transparent.feeds):
            if endpoints := departed.get(upstream.name):
                upstream.add_former_endpoints(endpoints)
                self.transparent.invalidate()
                self._wake.set()

    def refetch_keys(self, providers: Iterable[str]) -> None:
        """Refetch the JWKS of providers for which the sidecar received JWTs signed by unknown keys."""
        self._providers.request_refetch(providers)

    async def updates(self) -> AsyncGenerator[SidecarUpdate, None]:
        """Yield the updates: first all sections, then changed ones, and an empty update as a heartbeat."""
        service = self._proxy.destination_service_name
        leaf = self._leaves.entry(service, self._identity.instance)
        leaf.refcount += 1
        stop_leaf = leaf.listen(self._wake.set)
        try:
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
                self._routes = MeshGatewayRoutes(self._view_set, self._views, self._wake.set)
            elif is_ingress:
                address = str(settings_of(self._proxy.config).get("bind_address") or "")
                certificates = self._certificates = GatewayCertificates(
                    service,
                    self._options.node,
                    self._views.call_operator,
                    self._view_set,
                    self._wake.set,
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
            deadline = asyncio.get_running_loop().time() + FIRST_UPDATE_WAIT_S
            providers_deadline: float | None = None
            while not self._closed:
                self._wake.clear()
                now = asyncio.get_running_loop().time()
                partial = now >= deadline and self._accepts_partial
                sections = self._sections(leaf, partial=partial)
                missing = self._views.describe_missing() if partial else ""
                self._log_missing(missing)
                complete = not missing and all(value is not None for value in sections.values())
                if complete:
                    if not self.is_replaced:
                        self._views.complete(self.transparent.wanted)
                    self._was_complete = True
                if not self._sent and (not complete or (self._certificates and self._certificates.pending)):
                    if now < deadline:
                        await wait_for_event(self._wake, deadline - now)
                        continue
                    if self._takes_over:
                        sections = {}
                if self._sent and sections.get("intentions") is not None and sections["jwt_providers"] is None:
                    providers_deadline = providers_deadline or now + PROVIDERS_WAIT_S
                    if now < providers_deadline:
                        await wait_for_event(self._wake, providers_deadline - now)
                        continue
                else:
                    providers_deadline = None
                changed_sections = {
                    name: value
                    for name, value in sections.items()
                    if value is not None and self._sent.get(name, msgspec.UNSET) != value
                }
                if changed_sections:
                    self._sent.update(changed_sections)
                    yield self._delta_encoder.encode_delta(self._update(changed_sections), self.accepts)
                    continue
                if self._probe_requests:
                    probes, self._probe_requests = tuple(self._probe_requests), []
                    yield self._update({"probes": probes})
                    continue
                delay_s = self._options.heartbeat_s
                if self.watch is not None:
                    delay_s = min(delay_s, self.watch.every_s)  # reports arrive with the acknowledgements
                    if any(limit.shared for limit in self.limits):
                        delay_s = min(delay_s, DEMAND_REPORT_INTERVAL_S)
                # Count from the last update: changes that send nothing must not postpone the heartbeat.
                delay_s -= time.monotonic() - self._updated_at
                if (delay_s <= 0 or not await wait_for_event(self._wake, delay_s)) and not self._closed:
                    yield self._update({})
            if not self._is_registered:
                yield self._update({"registered": False, "token_error": self.token_error or None})
        finally:
            stop_leaf()
            leaf.refcount -= 1
            self._providers.close()
            for source in (*self._upstreams, *self.transparent.feeds, self._external):
                if source is not None:
                    source.close()
            self._view_set.release_all()
            for closing in (self._listeners, self._routes):
                if closing is not None:
                    await closing.close()

    @property
    def _accepts_partial(self) -> bool:
        """Whether no process has a better configuration than an incomplete one, and no server can complete it."""
        return not self._was_complete and not self._takes_over and self._views.is_starting_offline

    def _log_missing(self, missing: str) -> None:
        if missing and missing != self._missing:
            log.warning(
                "%s is starting without a server, and the agent's cache is incomplete. Traffic that depends on the "
                "missing data is rejected until a server is reachable. Waiting for: %s",
                self._row.id,
                missing,
            )
        self._missing = missing

    def _update(self, sections: dict[str, Any]) -> SidecarUpdate:
        self._version += 1
        self._updated_at = time.monotonic()
        if sections.keys() - {"watch", "probes", "shares"}:
            self._config_version = self._version
        return SidecarUpdate(version=self._version, **sections)

    def _sections(self, leaf: LeafEntry, *, partial: bool) -> dict[str, Any]:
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
            "jwt_providers": self._providers.for_requirements(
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
            **({"shares": self._shares} if self._shares or self._sent.get("shares") else {}),
            **({"watch": self.watch} if self.watch is not None else {}),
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
            listen_address=listen_address(config, row.address, self._options.address),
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


def _collect_field(services: Iterable[ExternalService] | None, field: str) -> Iterable[Any]:
    """Return the items in a field of all external services."""
    return chain.from_iterable(map(attrgetter(field), services or ()))
