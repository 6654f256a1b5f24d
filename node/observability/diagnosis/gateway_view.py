"""A gateway as the web UI shows it: listeners, routes, services and certificates, each with its state. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import msgspec

from node.backend.protocol.reports import RouteTraffic
from node.observability.diagnosis.catalog.configuration import HOST_NOT_COVERED
from node.observability.diagnosis.declared import LISTENER, SERVICE, listener_label, object_id
from node.observability.diagnosis.findings import FAILING, UNKNOWN, WORKING, ObjectState
from node.observability.traffic.route_traffic import summed_traffic
from raftstate.entries.certificate_status import CertificateStatus, certificate_covers, status_field
from raftstate.entries.gateway_routes import ROUTES, AttachedRoutes, common_hosts, listing_of
from raftstate.entries.gateway_rules import compiled_rule
from raftstate.entries.gateway_status import Entries
from raftstate.entries.ingress import INGRESS, translate_ingress
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry
from raftstate.entries.kinds.tcp_route import TCP_ROUTE
from raftstate.model.proxy.plan import Backend, GatewayRule, Redirect
from raftstate.model.proxy.route_traffic import NO_ROUTE
from raftstate.model.rows.catalog import GATEWAYS
from raftstate.model.rows.ports import port_reference, split_port_reference
from raftstate.model.values.latency import quantile_ms
from raftstate.model.wire import Wire

RULES_MAX = 16
"""The maximum number of rules described for one route."""


class Health(Wire, frozen=True):
    """An object's state, as in ``/v1/mesh/status?objects``."""

    state: str = UNKNOWN
    text: str = ""
    remedy: str = ""
    because: str = ""
    """The ID of the root cause, if that is another object."""


class RequestRates(Wire, frozen=True):
    """The requests of the last ten seconds, or the connections of a TCP listener."""

    requests_per_second: float = 0.0
    errors_per_second: float = 0.0
    client_errors_per_second: float = 0.0
    p50_ms: float = 0.0
    p99_ms: float = 0.0


class BackendView(Wire, frozen=True):
    """A service that a gateway forwards to."""

    name: str
    health: Health
    weight: float = 100.0
    """Its percentage of a rule's requests."""
    port: str | msgspec.UnsetType = msgspec.UNSET
    """The named port, if the route selects one."""


class RuleView(Wire, frozen=True):
    """A rule of a route, summarized for display."""

    matches: tuple[str, ...]
    services: tuple[BackendView, ...]
    redirect: str = ""
    filters: tuple[str, ...] = ()


class RouteView(Wire, frozen=True):
    """A route at one listener. For an ``ingress-gateway``, each service is a route whose ``kind`` is empty."""

    kind: str
    name: str
    health: Health
    hostnames: tuple[str, ...]
    rules: tuple[RuleView, ...]
    rule_count: int
    traffic: RequestRates | None = None


class ListenerView(Wire, frozen=True):
    """A listener and its routes."""

    name: str
    health: Health
    port: int
    protocol: str
    hostname: str
    tls: bool
    certificates: tuple[str, ...]
    """Their names; empty if the mesh CA issues the certificate."""
    routes: tuple[RouteView, ...]
    traffic: RequestRates | None
    unmatched: RequestRates | None
    """The requests that matched no route."""


class CertificateView(Wire, frozen=True):
    """A certificate that a listener serves."""

    kind: str
    name: str
    health: Health
    hosts: tuple[str, ...]
    expires: str
    acme: str = msgspec.field(name="ACME")
    """``Issued``, ``Pending``, ``Waiting`` (for DNS or a gateway) or ``OrderFailed`` for an ``acme-certificate``."""


class GatewayView(Wire, frozen=True):
    """``/v1/mesh/gateways``. ``traffic`` is null wherever no running instance counts requests by route."""

    kind: str
    name: str
    health: Health
    has_entry: bool
    traffic: RequestRates | None = None
    listeners: tuple[ListenerView, ...] = ()
    unattached_routes: tuple[RouteView, ...] = ()
    """Routes that name this gateway as a parent, but that none of its listeners accepts."""
    certificates: tuple[CertificateView, ...] = ()
    external_services: tuple[BackendView, ...] = ()
    """The services of a terminating gateway."""
    unverified: str = ""
    """Why all states are unknown."""


@dataclass(frozen=True)
class GatewayViews:
    """Builds the views from the data that the caller may read."""

    entries: Entries
    services: Sequence[str] = ()
    objects: Sequence[ObjectState] = ()
    unverified: str = ""
    acme: Sequence[CertificateStatus] = ()
    traffic: Mapping[str, Sequence[RouteTraffic]] = field(default_factory=dict)
    """By gateway."""

    @cached_property
    def _states(self) -> dict[str, ObjectState]:
        return {item.id: item for item in self.objects}

    def _health(self, kind: str, *names: str) -> Health:
        state = self._states.get(object_id(kind, *names))
        return Health(state.state, state.text, state.remedy, state.because) if state else Health()

    def view(self, kind: str, name: str, external_services: Iterable[str] = ()) -> GatewayView:
        """Return the view of one gateway."""
        view = GatewayView(
            kind,
            name,
            self._health(kind, name),
            has_entry=(kind, name) in self.entries,
            external_services=tuple(BackendView(item, self._health(SERVICE, item)) for item in external_services),
            unverified=self.unverified,
        )
        return _with_overall_health(self._with_listeners(view) if kind in GATEWAYS and view.has_entry else view)

    def _with_listeners(self, gateway: GatewayView) -> GatewayView:
        entries = self.entries
        name = gateway.name
        if gateway.kind == INGRESS:
            entries = translate_ingress(
                name, entries[INGRESS, name], lambda *key: self.entries.get(key), lambda: self.services
            )
        routes = AttachedRoutes(name, listing_of(entries))
        listener_specs = msgspec.convert(entries[API_GATEWAY.name, name], GatewayEntry).served_listeners
        listeners = tuple(
            self._listener(gateway, listener, routes.for_listener(listener)) for listener in listener_specs
        )
        refs = {(ref.kind, ref.name) for item in listener_specs if item.tls for ref in item.tls.certificates}
        return msgspec.structs.replace(
            gateway,
            traffic=_rates(self.traffic[name]) if name in self.traffic else None,
            listeners=listeners,
            unattached_routes=tuple(self._unattached(name, listeners)) if gateway.kind != INGRESS else (),
            certificates=tuple(self._certificate(*ref) for ref in sorted(refs) if ref[0] != INGRESS),
        )

    def _listener(
        self, gateway: GatewayView, listener: Listener, attached: Sequence[tuple[str, Any]]
    ) -> ListenerView:
        label = listener_label(listener)
        is_http = listener.is_http
        traffic_by_route = {row.route: row for row in self.traffic.get(gateway.name, ()) if row.listener == label}

        def rates(*routes: str) -> RequestRates | None:
            rows = [traffic_by_route[route] for route in routes if route in traffic_by_route]
            return _rates(rows) if gateway.name in self.traffic else None

        health = self._health(LISTENER, gateway.name, label)
        routes = []
        for name, entry in attached:
            if hosts := common_hosts(listener.hostname, getattr(entry, "hostnames", ())):
                route = self._route(ROUTES[listener.protocol].name, name, entry, hosts if is_http else ())
                if self._fails_only_elsewhere(route, listener):
                    route = msgspec.structs.replace(route, health=_health_by_parts(route, health))
                if gateway.kind == INGRESS:
                    service = route.rules[0].services[0]
                    route = msgspec.structs.replace(route, kind="", name=service.name, health=service.health)
                routes.append(msgspec.structs.replace(route, traffic=rates(route.name if is_http else NO_ROUTE)))
        refs = listener.tls.certificates if listener.tls is not None else ()
        return ListenerView(
            label,
            health,
            listener.port,
            listener.protocol,
            listener.hostname,
            tls=bool(refs),
            certificates=tuple(ref.name for ref in refs if ref.kind != INGRESS),
            routes=tuple(routes),
            traffic=rates(*traffic_by_route),
            unmatched=rates(NO_ROUTE) if is_http else None,
        )

    def _fails_only_elsewhere(self, route: RouteView, listener: Listener) -> bool:
        """Whether a route's fault is a hostname that only the certificates of another listener lack."""
        state = self._states.get(object_id(route.kind, route.name))
        if state is None or state.because or state.cause != HOST_NOT_COVERED.cause:
            return False
        refs = listener.tls.certificates if listener.tls is not None else ()
        names = frozenset(host for ref in refs for host in self._certificate(ref.kind, ref.name).hosts)
        return not refs or all(certificate_covers(names, host) for host in route.hostnames)

    def _unattached(self, gateway: str, listeners: Sequence[ListenerView]) -> Iterator[RouteView]:
        attached = {(route.kind, route.name) for listener in listeners for route in listener.routes}
        for kind in (HTTP_ROUTE, TCP_ROUTE):
            for name, stored in sorted(listing_of(self.entries)(kind.name)):
                is_child = any(parent.get("Name") == gateway for parent in stored.get("Parents") or ())
                if is_child and (kind.name, name) not in attached:
                    entry = msgspec.convert(stored, kind.schema)
                    yield self._route(kind.name, name, entry, stored.get("Hostnames") or ())

    def _route(self, kind: str, name: str, entry: Any, hosts: Iterable[str]) -> RouteView:
        if isinstance(entry, HttpRouteEntry):
            rules = [self._rule(compiled_rule(rule)) for rule in entry.rules[:RULES_MAX]]
            count = len(entry.rules)
        else:
            backends = [
                Backend(port_reference(item.name, item.port), 100 / len(entry.services)) for item in entry.services
            ]
            rules = [RuleView((), self._backends(backends))]
            count = 1
        return RouteView(kind, name, self._health(kind, name), tuple(hosts), tuple(rules), count)

    def _rule(self, rule: GatewayRule) -> RuleView:
        redirect = rule.action.redirect
        matches = tuple(match.label for match in rule.matches)
        return RuleView(matches, self._backends(rule.backends), _redirect_text(redirect), _filter_names(rule))

    def _backends(self, backends: Iterable[Backend]) -> tuple[BackendView, ...]:
        return tuple(map(self._backend, backends))

    def _backend(self, backend: Backend) -> BackendView:
        name, port = split_port_reference(backend.service)
        return BackendView(name, self._health(SERVICE, name), round(backend.weight, 1), port or msgspec.UNSET)

    def _certificate(self, kind: str, name: str) -> CertificateView:
        state = self._states.get(object_id(kind, name))
        details = state.details if state is not None else {}
        order = next((item for item in self.acme if (ACME_CERTIFICATE.name, item.name) == (kind, name)), None)
        acme = status_field(order)["Conditions"][0]["Reason"] if order is not None else ""
        if order is not None and order.is_waiting:
            acme = "Waiting"
        hosts = details.get("Hosts") or self.entries.get((kind, name), {}).get("Hosts") or ()
        return CertificateView(kind, name, self._health(kind, name), tuple(hosts), details.get("Expires", ""), acme)


def _health_by_parts(route: RouteView, listener: Health) -> Health:
    """Return the worst health among a route's listener and services."""
    parts = [listener, *(item.health for rule in route.rules for item in rule.services if item.weight)]
    return next((part for state in (FAILING, UNKNOWN) for part in parts if part.state == state), Health(WORKING))


def _with_overall_health(gateway: GatewayView) -> GatewayView:
    """Downgrade a running gateway's health if none of its listeners or external services works."""
    states = {item.health.state for item in gateway.listeners} | {
        item.health.state for item in gateway.external_services
    }
    if gateway.health.state != WORKING or not states or WORKING in states:
        return gateway
    parts = "listeners" if gateway.listeners else "external services"
    if states == {FAILING}:
        health = Health(FAILING, f"the gateway is running, but all of its {parts} are failing")
    else:
        health = Health(UNKNOWN, f"the gateway is running, but none of its {parts} is known to work")
    return msgspec.structs.replace(gateway, health=health)


def _rates(rows: Sequence[RouteTraffic]) -> RequestRates:
    total = summed_traffic(rows)
    p50 = quantile_ms(total.latency, 0.5, total.fine_latency)
    p99 = quantile_ms(total.latency, 0.99, total.fine_latency)
    return RequestRates(total.calls_per_s, total.errors_per_s, total.client_errors_per_s, p50, p99)


def _redirect_text(redirect: Redirect | None) -> str:
    if redirect is None:
        return ""
    origin = "://".join(filter(None, (redirect.scheme, redirect.hostname)))
    return f"{redirect.status_code or 308} to {origin or 'another path or port'}"


def _filter_names(rule: GatewayRule) -> tuple[str, ...]:
    action = rule.action
    filters = rule.all_filters
    settings = {
        "IP list": action.client_addresses,
        "forward auth": action.forward_auth,
        "JWT": action.jwt,
        "CORS": any(item.cors for item in filters),
        "rewrite": action.prefix_rewrite
        or any(item.host_rewrite or item.path_rewrite or item.prefix_rewrite for item in filters),
        "headers": action.request_headers or action.response_headers,
        "timeout": action.request_timeout_s,
        "retries": action.num_retries,
        "mirror": any(item.mirrors for item in filters),
        "compression": action.compression,
        "gRPC-Web": action.grpc_web,
    }
    return tuple(name for name, setting in settings.items() if setting)
