"""The ingress paths through which external clients reach services: gateway, listener and route. Pure."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence

import msgspec

from raftstate.entries.gateway_routes import ROUTES, AttachedRoutes, common_hosts, listing_of
from raftstate.entries.gateway_status import Entries
from raftstate.entries.ingress import INGRESS, translate_ingress
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.entries.kinds.http_route import HttpRouteEntry, RouteMatch, Rule
from raftstate.entries.kinds.tcp_route import TcpRouteEntry
from raftstate.model.rows.ports import port_reference
from raftstate.model.wire import Wire

MISSING_MAX = 16
"""The maximum number of missing certificates listed for one path."""
PATHS_MAX = 1000
"""The maximum number of combinations listed for one route or rule."""


class IngressPath(Wire, frozen=True):
    """One ingress path: the requests that a listener accepts, and the service that a route sends them to."""

    gateway: str
    listener: str
    port: int
    protocol: str
    """``http``, ``https``, ``tcp``, or ``tls`` for TCP over TLS."""
    service: str
    """The route's destination service. Its own entries may route the request further."""
    route: str
    """The entry, such as ``http-route shop``."""
    host: str = ""
    """Empty matches any host."""
    path: str = ""
    """``/x`` for an exact match, ``/x*`` for a prefix, ``~PATTERN`` for a regex; empty for TCP."""
    conditions: str = msgspec.field(default="", name="Only")
    """Further conditions on requests: a method, headers or query parameters."""
    missing_certificates: tuple[str, ...] = msgspec.field(default=(), name="Missing")
    """Certificates that the listener refers to but that do not exist."""
    auth_service: str = ""
    """The authorization service in the rule's ``ForwardAuth``, if any."""
    service_port: str | msgspec.UnsetType = msgspec.UNSET
    """The service's named port, if the route selects one."""

    @property
    def backend(self) -> str:
        """The service with its port."""
        return port_reference(self.service, self.service_port or "")


def gateways(entries: Entries) -> list[str]:
    """Return the names of all gateways that have an entry."""
    return sorted({name for kind, name in entries if kind in (API_GATEWAY.name, INGRESS)})


def ingress_paths(
    entries: Entries, services: Callable[[], Iterable[str]], destinations: Container[str] | None = None
) -> Iterator[IngressPath]:
    """Yield the ingress paths of all gateways.

    ``services``: all mesh services, for wildcard listeners. ``destinations``: yield only the paths to these services.
    """
    for gateway in gateways(entries):
        gateway_entries, route_label = entries, ""
        if (API_GATEWAY.name, gateway) not in entries:
            ingress_entry = entries[INGRESS, gateway]
            gateway_entries = translate_ingress(gateway, ingress_entry, lambda *key: entries.get(key), services)
            gateway_entries[INGRESS, gateway] = ingress_entry  # the certificate of its listeners
            route_label = f"{INGRESS} {gateway}"
        attached = AttachedRoutes(gateway, listing_of(gateway_entries))
        for listener in msgspec.convert(gateway_entries[API_GATEWAY.name, gateway], GatewayEntry).served_listeners:
            for path in _listener_paths(gateway, listener, gateway_entries, attached, destinations):
                yield msgspec.structs.replace(path, route=route_label or path.route)


def filter_services(gateway: str, entries: Entries) -> set[str]:
    """Return the services that the filters of a gateway's routes call: mirrors and forward authentication."""
    services: set[str] = set()
    attached = AttachedRoutes(gateway, listing_of(entries))
    for listener in msgspec.convert(entries.get((API_GATEWAY.name, gateway), {}), GatewayEntry).listeners:
        for _, route in attached.for_listener(listener):
            if isinstance(route, HttpRouteEntry) and common_hosts(listener.hostname, route.hostnames):
                services.update(name for rule in route.rules for name in _called_by_filters(rule))
    return services


def _called_by_filters(rule: Rule) -> Iterator[str]:
    for filters in filter(None, (rule.filters, *(service.filters for service in rule.services))):
        yield from (mirror.backend_ref.name for mirror in filters.request_mirror)
        if filters.forward_auth is not None:
            yield filters.forward_auth.service


def _listener_paths(
    gateway: str, listener: Listener, entries: Entries, attached: AttachedRoutes, destinations: Container[str] | None
) -> Iterator[IngressPath]:
    certificates = listener.tls.certificates if listener.tls is not None else ()
    stored = () if listener.serves_mesh_certificate else certificates
    missing = tuple(f"{item.kind} {item.name}" for item in stored if (item.kind, item.name) not in entries)[
        :MISSING_MAX
    ]
    base_protocol = "http" if listener.is_http else "tcp"
    protocol = base_protocol if not certificates else "https" if base_protocol == "http" else "tls"
    for name, route in attached.for_listener(listener):
        route_label = f"{ROUTES[base_protocol].name} {name}"
        path = IngressPath(
            gateway, listener.name, listener.port, protocol, "", route_label, missing_certificates=missing
        )
        if isinstance(route, TcpRouteEntry):
            yield from (
                msgspec.structs.replace(path, service=service.name, service_port=service.port or msgspec.UNSET)
                for service in route.services
                if destinations is None or service.name in destinations
            )
        else:
            yield from _http_paths(path, route, common_hosts(listener.hostname, route.hostnames), destinations)


def _http_paths(
    path: IngressPath, route: HttpRouteEntry, hosts: Sequence[str], destinations: Container[str] | None
) -> Iterator[IngressPath]:
    """Yield a path for each host, match and service.

    If there are too many combinations, the first host or match represents the rest.
    """
    paths = [item for rule in route.rules for item in _rule_paths(path, rule, destinations)]
    listed_hosts = hosts if len(paths) <= 1 or len(hosts) * len(paths) <= PATHS_MAX else hosts[:1]
    note = _omitted_note(len(hosts) - len(listed_hosts), "hosts")
    for host in listed_hosts:
        for item in paths:
            yield msgspec.structs.replace(
                item, host="" if host == "*" else host, conditions=_joined(item.conditions, note)
            )


def _rule_paths(path: IngressPath, rule: Rule, destinations: Container[str] | None) -> Iterator[IngressPath]:
    has_weights = any(item.weight for item in rule.services)
    backends = dict.fromkeys((item.name, item.port) for item in rule.services if item.weight or not has_weights)
    services = [(name, port) for name, port in backends if destinations is None or name in destinations]
    matches = rule.matches or (RouteMatch(),)
    listed_matches = matches if len(services) <= 1 or len(matches) * len(services) <= PATHS_MAX else matches[:1]
    note = _omitted_note(len(matches) - len(listed_matches), "matches")
    auth = rule.filters.forward_auth if rule.filters is not None else None
    for match in listed_matches:
        for service, port in services:
            yield msgspec.structs.replace(
                path,
                service=service,
                service_port=port or msgspec.UNSET,
                path=_path(match),
                conditions=_joined(_conditions(match), note, rule.name and f"rule {rule.name}"),
                auth_service=auth.service if auth is not None else "",
            )


def _omitted_note(count: int, noun: str) -> str:
    return f"also for {count} more {noun}" if count else ""


def _joined(*texts: str) -> str:
    return ", ".join(filter(None, texts))


def _path(match: RouteMatch) -> str:
    path = match.paths
    return {"exact": path.value, "prefix": f"{path.value}*", "regex": f"~{path.value}"}[path.match]


def _conditions(match: RouteMatch) -> str:
    headers = [f"header {header.name}{' (inverted)' if header.invert else ''}" for header in match.headers]
    return _joined(match.method.upper(), *headers, *(f"parameter {item.name}" for item in match.query))
