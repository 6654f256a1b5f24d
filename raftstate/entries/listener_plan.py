"""The plan (discovery chain) of a gateway's listener: its routes, and the plans of their backend services. Pure.

The listener ``web`` of the gateway ``edge`` is represented by the synthetic service ``/edge/web``. Its plan holds
each hostname, each rule and each service's plan once, so its size is the sum of its entries' sizes. Routes and
services are compiled separately and cached, so a change compiles only the entry that changed.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Protocol

import msgspec

from raftstate.entries.any_case import EntrySpellings
from raftstate.entries.compiler import DEFAULTS, GLOBAL, RESOLVER, ROUTER, SPLITTER, compile_plan
from raftstate.entries.gateway_routes import AttachedRoutes, Entry, common_hosts, selectors
from raftstate.entries.gateway_rules import compiled_rule, ingress_route, with_listener_jwt
from raftstate.entries.ingress import INGRESS, exposed_services, is_tcp_listener
from raftstate.entries.kinds.api_gateway import API_GATEWAY, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry, limits_of
from raftstate.entries.kinds.ingress_gateway import IngressListener
from raftstate.entries.schema import BadEntry
from raftstate.entries.upstream_limits import Settings, limits_by_service
from raftstate.model.proxy.plan import GatewayRoute, GatewayRule, Plan
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import split_port_reference
from raftstate.model.values.keyed_changes import changed_items, with_items
from raftstate.model.values.listener_name import ACME_LISTENER, is_listener
from raftstate.model.values.name_case import name_key

_NO_JWT, _DEFAULT_JWT, _OVERRIDE_JWT = range(3)
CHAIN_KINDS = (GLOBAL, DEFAULTS, ROUTER, SPLITTER, RESOLVER)


class Source(Protocol):
    """What a listener's plan is compiled from. An entry that has not changed is the same object as before."""

    def lookup(self, kind: str, name: str) -> Entry | None:
        """Return an entry, or None."""

    def listing(self, kind: str) -> Iterable[tuple[str, Entry]]:
        """Return the entries of a kind with their names."""

    def services(self) -> Iterable[str]:
        """Return the services of the mesh, for wildcard listeners."""


class _Variants(dict[tuple[str, int], GatewayRoute]):
    """The variants of a route, keyed by a listener's hostname and type of JWT requirement. Built on first use."""

    def __init__(self, hostnames: Iterable[str], rules: tuple[GatewayRule, ...]) -> None:
        self._hostnames = tuple(name.lower() for name in hostnames)
        self._rules = {_NO_JWT: rules}

    def __missing__(self, key: tuple[str, int]) -> GatewayRoute:
        hostname, jwt = key
        if jwt not in self._rules:
            overrides = jwt == _OVERRIDE_JWT
            self._rules[jwt] = tuple(with_listener_jwt(item, overrides=overrides) for item in self._rules[_NO_JWT])
        self[key] = GatewayRoute(tuple(common_hosts(hostname, self._hostnames)), self._rules[jwt])
        return self[key]


class _Route:
    """An ``http-route`` entry, compiled."""

    def __init__(self, entry: Entry) -> None:
        parsed = msgspec.convert(entry, HttpRouteEntry)
        rules = tuple(map(compiled_rule, parsed.rules))
        self.parents = frozenset((parent.name, parent.section_name, parent.port) for parent in parsed.parents)
        self.services = tuple({backend.service: None for rule in rules for backend in rule.backends})
        self.services += tuple(rule.action.forward_auth.service for rule in rules if rule.action.forward_auth)
        filters = [item for rule in rules for item in rule.all_filters]
        self.mirror_targets = tuple({mirror.service for item in filters for mirror in item.mirrors})
        self.limits = limits_of(item for rule in parsed.rules for item in rule.services)
        self.variants = _Variants(parsed.hostnames, rules)


class ServicePlans:
    """The cached plans of the services behind gateways. A plan is dropped when one of its entries changes."""

    def __init__(self) -> None:
        self.plans: dict[str, Plan] = {}
        self._datacenter = ""
        self._entries: dict[str, dict[str, Entry]] = {kind: {} for kind in CHAIN_KINDS}
        self._dependents: dict[tuple[str, str], set[str]] = {}
        """The services whose plans depend on each entry, including entries that do not exist."""
        self._spellings = EntrySpellings()
        self._respelled: set[str] = set()
        """The services with an entry in another spelling. Only the source knows whether it applies."""

    def refresh(self, source: Source, datacenter: str) -> None:
        """Load the current entries, and drop the plans that depend on changed ones."""
        if datacenter != self._datacenter:
            self._datacenter, self.plans, self._dependents = datacenter, {}, {}
        self._source = source
        while self._respelled:
            self.plans.pop(self._respelled.pop(), None)
        for kind, before in self._entries.items():
            self._entries[kind] = dict(source.listing(kind))
            for name in changed_items(before, self._entries[kind]):
                self._spellings.record((kind, name), exists=name in self._entries[kind])
                for service in self._dependents.pop((kind, name_key(name)), ()):
                    self.plans.pop(service, None)

    def compile(self, service: str) -> Plan:
        """Return a service's plan, and cache it; it has ``error`` set if compilation fails."""

        def lookup(kind: str, name: str) -> Entry | None:
            self._dependents.setdefault((kind, name_key(name)), set()).add(service)
            if self._spellings.find_entry((kind, name)) != (kind, name):
                self._respelled.add(service)
                return self._source.lookup(kind, name)
            return self._entries[kind].get(name)

        name, port = split_port_reference(service)
        try:
            plan = compile_plan(name, lookup, self._datacenter, at_gateway=True, port=port)
        except BadEntry as error:
            plan = Plan(service, default=False, error=str(error))
        self.plans[service] = plan
        return plan

    def retain(self, services: set[str]) -> None:
        """Drop the plans of all other services."""
        self.plans = {name: plan for name, plan in self.plans.items() if name in services}
        self._dependents = {key: readers for key, names in self._dependents.items() if (readers := names & services)}


class ListenerCompiler:
    """Compiles the plans of listeners. Its cache never changes a result."""

    def __init__(self) -> None:
        self._routes: dict[str, _Route] = {}
        self._route_entries: dict[str, Entry] = {}
        self._services = ServicePlans()
        self._prune_at = 0
        """The cache size at which the plans of services that no route refers to are dropped."""

    def plan(self, service: str, source: Source, datacenter: str) -> Plan:
        """Return the plan of the listener with this synthetic name; it has ``error`` set if compilation fails."""
        gateway, _, name = service[1:].partition("/")
        try:
            if (entry := source.lookup(API_GATEWAY.name, gateway)) is not None:
                if (block := _listener(entry, "Name", name)) is not None:
                    listener = msgspec.convert({**block, "TLS": None}, Listener)
                    plan = self._api_gateway_plan(service, gateway, listener, source, datacenter)
                    addresses = listener.client_addresses
                    return (
                        plan
                        if addresses is None
                        else msgspec.structs.replace(plan, client_addresses=addresses.compiled())
                    )
            elif (block := _listener(source.lookup(INGRESS, gateway), "Port", name)) is not None:
                return self._ingress_gateway_plan(
                    service, msgspec.convert(block, IngressListener), source, datacenter
                )
            entries = _NO_ROUTES if name == ACME_LISTENER else {}
            return _synthetic_plan(service, entries, source, datacenter)
        except BadEntry as error:
            return Plan(service, default=False, error=str(error))

    def _api_gateway_plan(
        self, service: str, gateway: str, listener: Listener, source: Source, datacenter: str
    ) -> Plan:
        if listener.protocol == "tcp":
            routes = AttachedRoutes(gateway, source.listing).for_listener(listener)
            backends = [item for _, route in routes for item in route.services]
            plan = tcp_plan(service, (item.reference for item in backends), source, datacenter)
            return _with_limits(plan, limits_of(backends))
        kind, jwt = _jwt_of(listener)
        hostname, parents = listener.hostname.lower(), [(gateway, *selector) for selector in selectors(listener)]
        http_routes: dict[str, GatewayRoute] = {}
        services: list[str] = []
        mirror_targets: list[str] = []
        limits: dict[str, list[tuple[str, Settings]]] = {}
        for name, route in self._current_routes(source).items():
            if not route.parents.isdisjoint(parents) and (variant := route.variants[hostname, kind]).hosts:
                http_routes[name] = variant
                services += route.services
                mirror_targets += route.mirror_targets
                if route.limits:
                    limits[name] = route.limits
        plan = self._http_plan(service, http_routes, services, source, datacenter)
        plan = _with_limits(plan, [item for name in sorted(limits) for item in limits[name]])
        return msgspec.structs.replace(plan, jwt=jwt, mirror_targets=tuple(sorted(set(mirror_targets))))

    def _ingress_gateway_plan(self, service: str, listener: IngressListener, source: Source, datacenter: str) -> Plan:
        if is_tcp_listener(listener):
            plan = tcp_plan(service, (item.reference for item in listener.services), source, datacenter)
            return _with_limits(plan, limits_of(listener.services))
        backends = list(exposed_services(listener, source.lookup, source.services))
        routes = {item.reference: ingress_route(item) for item in backends}
        return _with_limits(self._http_plan(service, routes, routes, source, datacenter), limits_of(backends))

    def _http_plan(
        self, service: str, routes: dict[str, GatewayRoute], services: Iterable[str], source: Source, datacenter: str
    ) -> Plan:
        base = _synthetic_plan(service, _NO_ROUTES, source, datacenter)
        nodes, targets, start_nodes = base.nodes, base.targets, {}
        self._services.refresh(source, datacenter)
        for name in dict.fromkeys(services):
            plan = self._services.plans.get(name) or self._services.compile(name)
            if not plan.error:  # a service without a plan does not affect the other routes
                nodes.update(plan.nodes)
                targets.update(plan.targets)
                start_nodes[name] = plan.start
        if len(self._services.plans) > self._prune_at:
            self._services.retain(
                {name for route in self._routes.values() for name in route.services}.union(start_nodes)
            )
            self._prune_at = 2 * len(self._services.plans)
        return msgspec.structs.replace(base, http_routes=routes, start_nodes=start_nodes)

    def _current_routes(self, source: Source) -> dict[str, _Route]:
        before, self._route_entries = self._route_entries, dict(source.listing(HTTP_ROUTE.name))
        changes = changed_items(before, self._route_entries)
        compiled = {name: None if entry is None else _Route(entry) for name, entry in changes.items()}
        self._routes = with_items(self._routes, compiled)
        return self._routes


_NO_ROUTES: Mapping[str, Entry] = {DEFAULTS: {"Protocol": "http"}, ROUTER: {}}
"""The entries of a listener's synthetic service, which has no instances and gets the requests that match no route."""


def _with_limits(plan: Plan, limits: list[tuple[str, Settings]]) -> Plan:
    return msgspec.structs.replace(plan, service_limits=limits_by_service(limits)) if limits else plan


def _listener(entry: Entry | None, field: str, name: str) -> Entry | None:
    listeners: Iterable[Entry] = (entry or {}).get("Listeners") or ()
    return next((listener for listener in listeners if str(listener.get(field, "")) == name), None)


def _jwt_of(listener: Listener) -> tuple[int, JwtRequirement | None]:
    for kind, policy in ((_OVERRIDE_JWT, listener.override), (_DEFAULT_JWT, listener.default)):
        if policy is not None and policy.jwt is not None:
            return kind, policy.jwt
    return _NO_JWT, None


def tcp_plan(service: str, services: Iterator[str], source: Source, datacenter: str) -> Plan:
    """Return the plan of a TCP listener, which forwards to the first of the services."""
    entries: dict[str, Any] = {DEFAULTS: {"Protocol": "tcp"}}
    target, port = split_port_reference(next(services, ""))
    if target:
        entries[RESOLVER] = {"Redirect": {"Service": target}}
    return _synthetic_plan(service, entries, source, datacenter, port)


def _synthetic_plan(
    service: str, entries: Mapping[str, Entry], source: Source, datacenter: str, port: str = ""
) -> Plan:
    """Return the plan of a listener's synthetic service. ``entries`` holds that service's entries by kind."""

    def lookup(kind: str, name: str) -> Entry | None:
        if is_listener(name):
            return entries.get(kind) if name == service else None
        return source.lookup(kind, name)

    return compile_plan(service, lookup, datacenter, port=port)
