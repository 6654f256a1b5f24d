"""The configuration of a terminating gateway: its external services, built from views of the catalog."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple, override

import msgspec

from node.agent.proxy_config.builder import ConfigBuilder, KindPart
from node.agent.proxy_config.jwt_providers import required_by_intentions
from node.agent.proxy_config.leaf import LeafEntry
from node.agent.proxy_config.request_rules import RequestRules
from node.agent.proxy_config.unlinked_destinations import Owners, UnlinkedDestinations
from node.backend.selection.eligibility import eligibility, most_eligible
from node.backend.selection.proxy_settings import mode_of, other_spellings
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.destination import destination_endpoints, stored_destination
from raftstate.entries.extensions import declared_authz
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.proxy.external import ExternalEndpoint, ExternalPort, ExternalService, ExternalTls, GatewayLink
from raftstate.model.proxy.external_authz import denial_of_all
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import default_protocol
from raftstate.model.proxy.settings import sidecar_config
from raftstate.model.rows.catalog import KIND_TYPICAL, Check, InstanceHealth, Node
from raftstate.model.rows.intention import ENFORCE, Intention, by_precedence
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import default_port_name
from raftstate.model.values.keyed_changes import changed_items

HTTPS_PORT = 443
Entry = Mapping[str, Any]


class TerminatingGatewayBuilder(ConfigBuilder):
    """Builds the configuration of a terminating gateway."""

    @override
    def open(self, leaf: LeafEntry) -> None:
        """Acquire the views."""
        super().open(leaf)
        self._external = ExternalServices(self._service, self._view_set)
        self._resources.callback(self._external.close)

    @override
    def _build_kind(self, partial: bool) -> KindPart:
        external = self._external
        defaults = self._proxy_defaults.row
        served = filter(external.includes, self._rules.services_with_tests())
        upstreams = self._configure(self._declared_upstreams(served), partial)
        rules = self._loaded_rules if self._linked_trust.is_loaded or partial else None
        external.watch_peers(self._has_peers)
        external.use_failing(self._is_outdated)
        services = external.services(defaults, rules, omit_unknown=partial) if rules is not None else None
        return KindPart(upstreams, {"hosts": external.hosts(), "external": services}, external.jwt_requirements())


class _Views(NamedTuple):
    """The views of one service."""

    instances: View
    defaults: View
    intentions: View


class ExternalServices:
    """Watches the services in one gateway's entry, and rebuilds a service only if its views change."""

    def __init__(self, gateway: str, view_set: ViewSet) -> None:
        self._view_set = view_set
        self._links = view_set.acquire("gateway.services", {"gateway": gateway})
        self._agents = view_set.acquire("health.agents")
        self._nodes = view_set.acquire("catalog.nodes")
        self._linked: dict[str, GatewayLink] = {}
        self._views: dict[str, tuple[_Views, list[Callable[[], None]]]] = {}
        """The views of each service, with the function that unsubscribes from each view."""
        self._peer_intentions: dict[str, tuple[View, Callable[[], None]]] | None = None
        """Like ``_views``, for the intentions of peers (`DestinationIntentions`); None without peers."""
        self._stale: set[str] = set()
        self._proxy_defaults: Entry | None = None
        self._uses_failing = False
        self._by_name: dict[str, ExternalService] = {}
        self._jwts: dict[str, tuple[JwtRequirement, ...]] = {}
        """The JWT requirements of each service whose intentions have any."""
        self._wildcards: dict[str, ExternalService] = {}
        """Those of ``_by_name`` that have wildcards."""
        self._unlinked = UnlinkedDestinations(view_set)
        self._owners: Owners = {}
        self._services: tuple[ExternalService, ...] | None = None
        self._hosts: tuple[str, ...] = ()
        self._hosts_are_current: Callable[[], bool] = lambda: False

    def hosts(self) -> tuple[str, ...] | None:
        """Return the addresses of the mesh's hosts (nodes with an agent); None until they are known."""
        if not (self._agents.is_loaded and self._nodes.is_loaded):
            return None
        if not self._hosts_are_current():
            same_agents = self._agents.unchanged_check()
            same_nodes = self._nodes.unchanged_check()
            self._hosts_are_current = lambda: same_agents() and same_nodes()
            agent_nodes = {check.node for check in self._agents.typed(Check)}
            rows = [node for node in self._nodes.typed(Node) if node.node in agent_nodes]
            addresses = {address for node in rows for address in (node.address, *node.tagged_addresses.values())}
            self._hosts = tuple(sorted(addresses - {""}))
        return self._hosts

    def watch_peers(self, has_peers: bool) -> None:
        """Start or stop watching the intentions of peers."""
        if has_peers != (self._peer_intentions is not None):
            for service in tuple(self._peer_intentions or ()):
                self._release_peer_intentions(service)
            self._peer_intentions = {} if has_peers else None
            for service in self._views:
                self._acquire_peer_intentions(service)
            self._stale.update(self._views)

    def use_failing(self, uses_failing: bool) -> None:
        """Set whether instances that fail a check are a last resort."""
        if uses_failing != self._uses_failing:
            self._uses_failing = uses_failing
            self._stale.update(self._views)

    def includes(self, service: str) -> bool:
        """Whether the gateway forwards to this external service."""
        return self._links.is_loaded and service in self._links.by_key(GatewayLink)

    def services(
        self, proxy_defaults: Entry | None, rules: RequestRules, *, omit_unknown: bool = False
    ) -> tuple[ExternalService, ...] | None:
        """Return the services sorted by name; None until all are known, unless ``omit_unknown`` is set."""
        if not self._links.is_loaded:
            return None
        self._set_links(self._links.by_key(GatewayLink))
        self._stale.update(name for name in rules.changed_services() if name in self._linked)
        if proxy_defaults is not self._proxy_defaults:
            self._proxy_defaults = proxy_defaults
            self._stale.update(self._linked)
        known = [
            name
            for name in self._stale
            if all(view.is_loaded for view in (*self._views[name][0], *self._peer_views(name)))
        ]
        if len(known) < len(self._stale) and not omit_unknown:
            return None
        for name in known:
            self._stale.remove(name)
            if (service := self._build(name, rules)) != self._by_name.get(name):
                self._by_name[name] = service
                self._services = None
                if service.has_wildcards:
                    self._wildcards[name] = service
                else:
                    self._wildcards.pop(name, None)
                if requirements := required_by_intentions(service.intentions):
                    self._jwts[name] = requirements
                else:
                    self._jwts.pop(name, None)
        has_peers = self._peer_intentions is not None
        owners = self._unlinked.owners(self._wildcards.values(), self._by_name, proxy_defaults, has_peers=has_peers)
        if len(owners) < len(self._wildcards) and not omit_unknown:
            return None
        if self._services is None or owners != self._owners:
            self._owners = owners
            self._services = self._with_owners()
        return self._services

    def _with_owners(self) -> tuple[ExternalService, ...]:
        """Return the services. One with wildcards is omitted until the hosts that they must not reach are known."""
        services = self._by_name.copy()
        for name, service in self._wildcards.items():
            if name not in self._owners:
                del services[name]
            elif self._owners[name]:
                services[name] = msgspec.structs.replace(service, unlinked_owners=self._owners[name])
        return tuple(map(services.__getitem__, sorted(services)))

    def jwt_requirements(self) -> Iterable[JwtRequirement]:
        """Return the JWT requirements in the intentions of the services."""
        return itertools.chain.from_iterable(self._jwts.values())

    def close(self) -> None:
        """Stop watching the services."""
        self._set_links({})
        self._unlinked.close()

    def _build(self, name: str, rules: RequestRules) -> ExternalService:
        views, _ = self._views[name]
        defaults = views.defaults.row
        instances = views.instances.typed(InstanceHealth)
        intentions = tuple(
            row for view in (views.intentions, *self._peer_views(name)) for row in view.typed(Intention)
        )
        service = service_of(
            self._linked[name], instances, defaults, intentions, self._proxy_defaults, uses_failing=self._uses_failing
        )
        if declared_authz("service-defaults", name, defaults):
            service = msgspec.structs.replace(service, intentions=(denial_of_all(name),), mode=ENFORCE)
        return msgspec.structs.replace(service, limits=rules.limits(name, defaults), tests=rules.tests(name))

    def _set_links(self, links: dict[str, GatewayLink]) -> None:
        before = self._linked
        self._linked = links
        for name, link in changed_items(before, links).items():
            if link is None:
                self._release(name)
                continue
            if name not in self._views:
                self._acquire(name)
            self._stale.add(name)

    def _acquire(self, service: str) -> None:
        acquire = self._view_set.acquire
        views = _Views(
            acquire("health.service", {"service": service}),
            acquire("config.get", {"kind": "service-defaults", "name": service}),
            acquire("intentions.match", {"by": "destination", "name": service}),
        )
        self._views[service] = views, [view.listen(partial(self._stale.add, service)) for view in views]
        self._acquire_peer_intentions(service)

    def _peer_views(self, service: str) -> tuple[View, ...]:
        return () if self._peer_intentions is None else (self._peer_intentions[service][0],)

    def _acquire_peer_intentions(self, service: str) -> None:
        if self._peer_intentions is not None:
            view = self._view_set.acquire("intentions.peers", {"name": service})
            self._peer_intentions[service] = view, view.listen(partial(self._stale.add, service))

    def _release_peer_intentions(self, service: str) -> None:
        if self._peer_intentions is not None:
            view, stop_listening = self._peer_intentions.pop(service)
            stop_listening()
            self._view_set.release(view)

    def _release(self, service: str) -> None:
        self._release_peer_intentions(service)
        for view, stop_listening in zip(*self._views.pop(service), strict=True):
            stop_listening()
            self._view_set.release(view)
        self._stale.discard(service)
        self._by_name.pop(service, None)
        self._wildcards.pop(service, None)
        self._jwts.pop(service, None)
        self._services = None


def service_of(
    link: GatewayLink,
    instances: tuple[InstanceHealth, ...],
    defaults: Entry | None,
    intentions: tuple[Intention, ...],
    proxy_defaults: Entry | None,
    *,
    uses_failing: bool = False,
) -> ExternalService:
    """Return the gateway's configuration for one external service. ``uses_failing``: see `eligibility`."""
    if others := other_spellings((row.service.service for row in instances), link.service):
        instances = tuple(row for row in instances if row.service.service not in others)
    protocol = default_protocol(defaults, proxy_defaults) or "tcp"
    destination = stored_destination(defaults)
    default_port = _default_port(instances)
    endpoints = external_endpoints_of(instances, defaults, uses_failing=uses_failing)
    tls = tls_of(link, protocol, endpoints)
    return ExternalService(
        name=link.service,
        protocol=protocol,
        endpoints=endpoints,
        by_name=destination is not None and tls is None and protocol == "tcp" and destination.has_multiple_hosts,
        has_destination=destination is not None,
        tls=tls,
        keeps_host=link.disable_auto_host_rewrite,
        intentions=by_precedence(intentions),
        mode=mode_of(defaults, proxy_defaults),
        config=sidecar_config({}, defaults, proxy_defaults),
        port_name=default_port,
        other_ports=tuple(_other_ports(link, instances, defaults, protocol, uses_failing)),
    )


def _default_port(instances: Iterable[InstanceHealth]) -> str:
    """Return the name of the oldest instance's default port. All calls that name no port share its intentions."""
    declaring = [row.service for row in instances if row.service.ports]
    oldest = min(declaring, key=lambda row: row.create_index, default=None)
    return default_port_name(oldest.ports) if oldest is not None else ""


def _other_ports(
    link: GatewayLink,
    instances: tuple[InstanceHealth, ...],
    defaults: Entry | None,
    service_protocol: str,
    uses_failing: bool,
) -> Iterator[ExternalPort]:
    names = {port.name for row in instances for port in row.service.ports or ()}
    protocols = dict(port_protocols(defaults))
    for name in sorted(names - {_default_port(instances)}):
        protocol = protocols.get(name, service_protocol)
        endpoints = _usable_endpoints(((row, _number_of(row, name)) for row in instances), uses_failing)
        yield ExternalPort(name, protocol, endpoints, tls_of(link, protocol, endpoints))


def _number_of(row: InstanceHealth, port_name: str) -> int:
    """Return the number of an instance's named port; 0 if it lacks the port."""
    return next((port.port for port in row.service.ports or () if port.name == port_name), 0)


def _usable_endpoints(
    numbered: Iterable[tuple[InstanceHealth, int]], uses_failing: bool
) -> tuple[ExternalEndpoint, ...]:
    """Return those of the instances with a number that get new calls."""
    rated = (
        (ExternalEndpoint(row.dial_address(), number), eligibility(row, uses_failing=uses_failing))
        for row, number in numbered
        if number and row.service.kind == KIND_TYPICAL
    )
    return tuple(dict.fromkeys(most_eligible(rated)))


def external_endpoints_of(
    instances: tuple[InstanceHealth, ...], defaults: Entry | None, *, uses_failing: bool = False
) -> tuple[ExternalEndpoint, ...]:
    """Return the endpoints of a service's default port: its instances and the addresses in its ``Destination``."""
    name = _default_port(instances)
    numbered = ((row, _number_of(row, name) if row.service.ports else row.service.port) for row in instances)
    endpoints = dict.fromkeys(_usable_endpoints(numbered, uses_failing))
    return tuple(endpoints | dict.fromkeys(destination_endpoints(defaults)))


def tls_of(link: GatewayLink, protocol: str, endpoints: tuple[ExternalEndpoint, ...]) -> ExternalTls | None:
    """Return the TLS origination settings for a service; None to forward the caller's bytes unchanged.

    TLS is used if the entry has ``CAFile``, ``CertFile`` or ``SNI``, or for HTTP on port 443. Consul uses it only
    with ``CAFile``.
    """
    is_https = protocol in HTTP_PROTOCOLS and any(endpoint.port == HTTPS_PORT for endpoint in endpoints)
    if not (link.ca_file or link.cert_file or link.sni or is_https):
        return None
    return ExternalTls(link.ca_file, link.cert_file, link.key_file, link.sni)
