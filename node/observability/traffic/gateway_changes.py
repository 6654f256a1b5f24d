"""Where a gateway would send the observed requests after a change of its listeners and routes. Pure.

As in `rerouting`, each request is traced back through the old routes, and forward through the new. Its hostname and
listener are not recorded, so all are tried.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from node.observability.traffic.decisions import Entries
from node.observability.traffic.path_sets import Overlap
from node.observability.traffic.rerouting import Arrival, arrivals, is_at, matched, origins, rewritten, routes_of
from raftstate.entries.gateway_routes import AttachedRoutes, common_hosts, covers, listing_of
from raftstate.entries.gateway_rules import compiled_rule, ingress_route
from raftstate.entries.ingress import INGRESS, default_host
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.ingress_gateway import ALL, IngressEntry
from raftstate.entries.kinds.tcp_route import TCP_ROUTE, TcpRouteEntry
from raftstate.model.proxy.plan import Backend, GatewayRule, Match, Plan, Route, precedence
from raftstate.model.proxy.route_filters import RouteFilters
from raftstate.model.rows.ports import split_port_reference
from raftstate.model.values.name_case import name_key

_ANY_REQUEST = Match(path_prefix="/")
_NO_FILTERS = Route(_ANY_REQUEST, "")


class _Forwarding(NamedTuple):
    """One match of a gateway's rule with one of its services, for one listener and hostname."""

    port: int
    host: str
    service: str
    route: Route
    """The match, and the rewrite of a prefix."""
    replaces_path: bool
    """Whether the path is rewritten in another way, which is not traced."""
    edits: str
    """All else that permissions may see. Only for comparisons."""

    def of(self, service: str) -> _Forwarding:
        """Resolve the ``*`` of an ``ingress-gateway``."""
        return self._replace(service=service, host=default_host(service)) if self.service == ALL else self


def gateways_of(keys: Iterable[tuple[str, str]], before: Entries, after: Entries) -> set[str]:
    """Return the API and ingress gateways that these entries configure."""
    names = set()
    for kind, name in keys:
        if kind in (API_GATEWAY.name, INGRESS):
            names.add(name)
        elif kind in (HTTP_ROUTE.name, TCP_ROUTE.name):
            for side in before, after:
                names.update(parent["Name"] for parent in side.get((kind, name), {}).get("Parents") or ())
    return names


def changed_gateways(keys: Iterable[tuple[str, str]], before: Entries, after: Entries) -> dict[str, GatewayChange]:
    """Return the gateways that forward differently, by name. ``keys``: the entries that change."""
    changes = {name: GatewayChange(name, before, after) for name in gateways_of(keys, before, after)}
    return {name: change for name, change in changes.items() if change.matters}


class GatewayChange:
    """What one gateway forwards before and after a change."""

    def __init__(self, gateway: str, before: Entries, after: Entries) -> None:
        self._old, self._new = (
            {repr(item): item for item in _forwardings(gateway, side)} for side in (before, after)
        )
        self._added = [item for key, item in self._new.items() if key not in self._old]
        self.matters = self._old.keys() != self._new.keys()

    def new_arrivals(
        self, old_plan: Callable[[str], Plan], new_plan: Callable[[str], Plan], service: str, method: str, path: str
    ) -> Iterator[tuple[Arrival | None, bool]]:
        """Like `rerouting.new_arrivals`. None means that no route may be left for the request."""
        for key, stored in self._old.items():
            old = stored.of(service)
            is_kept = key in self._new
            if is_kept and not self._added:
                continue
            for sent, recorded in _sent(old, old_plan(old.service), service, method, path):
                candidates = [old, *self._added] if is_kept else self._new.values()
                takers, is_certain = _takers(old, candidates, method, sent)
                if not is_certain:
                    yield None, False
                for new in (item for item in takers if item != old):
                    is_same = (new.edits, new.route.prefix_rewrite) == (old.edits, old.route.prefix_rewrite)
                    is_same &= new.route == old.route or not (new.route.prefix_rewrite or new.replaces_path)
                    for arrival in arrivals(new_plan(new.service), method, _forwarded(new, sent)):
                        yield arrival, is_same and (arrival.path, arrival.edits) == (recorded.path, recorded.edits)


def _sent(old: _Forwarding, plan: Plan, service: str, method: str, path: str) -> Iterator[tuple[str, Arrival]]:
    """Yield the paths that a client may have sent this way, each with its arrival."""
    if not any(name_key(item.service) == name_key(service) for item in plan.targets.values()):
        return
    for forwarded in origins(routes_of(plan), path):
        for sent in [""] if old.replaces_path else origins([old.route], forwarded):
            if matched(old.route.match, method, sent) is not Overlap.NONE:
                found = arrivals(plan, method, _forwarded(old, sent))
                yield from ((sent, item) for item in found if is_at(item, service, path))


def _forwarded(forwarding: _Forwarding, path: str) -> str:
    return "" if forwarding.replaces_path else rewritten(forwarding.route, path)


def _takers(
    old: _Forwarding, candidates: Iterable[_Forwarding], method: str, path: str
) -> tuple[list[_Forwarding], bool]:
    """Return the candidates that may take a request that ``old`` took, and whether one certainly does."""
    possible = []
    certain = []
    for new in (item.of(old.service) for item in candidates if item.port == old.port):
        if not (covers(new.host, old.host) or covers(old.host, new.host)):
            continue
        overlap = Overlap.ALL if new.route.match == old.route.match else matched(new.route.match, method, path)
        if overlap is not Overlap.NONE:
            possible.append(new)
        if overlap is Overlap.ALL and covers(new.host, old.host):
            certain.append(new)
    return [new for new in possible if not any(_outranks(other, new) for other in certain)], bool(certain)


def _outranks(first: _Forwarding, second: _Forwarding) -> bool:
    return first.host == second.host and precedence(first.route.match) < precedence(second.route.match)


def _forwardings(gateway: str, entries: Entries) -> Iterator[_Forwarding]:
    for port, hosts, rule in _rules(gateway, entries):
        for backend in rule.backends:
            if rule.action.redirect is None and backend.redirect is None:
                yield from (_forwarding(port, host, match, rule, backend) for host in hosts for match in rule.matches)


def _rules(gateway: str, entries: Entries) -> Iterator[tuple[int, Iterable[str], GatewayRule]]:
    """Yield a gateway's rules, each with its listener's port and its hostnames."""
    if (entry := entries.get((API_GATEWAY.name, gateway))) is None:
        for port in msgspec.convert(entries.get((INGRESS, gateway), {}), IngressEntry).listeners:
            for compiled in map(ingress_route, port.services):
                is_tcp = port.protocol.lower() in ("", "tcp")
                yield port.port, ["*"] if is_tcp else compiled.hosts, compiled.rules[0]
        return
    attached = AttachedRoutes(gateway, listing_of(entries))
    for listener in msgspec.convert(entry, GatewayEntry).listeners:
        for _, route in attached.for_listener(listener):
            if isinstance(route, TcpRouteEntry):
                backends = tuple(Backend(item.reference) for item in route.services)
                yield listener.port, ["*"], GatewayRule((_ANY_REQUEST,), _NO_FILTERS, backends)
            else:
                hosts = common_hosts(listener.hostname, route.hostnames)
                yield from ((listener.port, hosts, compiled_rule(rule)) for rule in route.rules)


def _forwarding(port: int, host: str, match: Match, rule: GatewayRule, backend: Backend) -> _Forwarding:
    service, service_port = split_port_reference(backend.service)
    filters = [item or RouteFilters() for item in (rule.filters, backend.filters)]
    paths = [path for item in filters for path in (item.path_rewrite, item.prefix_rewrite) if path]
    headers = [(item.host_rewrite, item.repeated_request_headers) for item in filters]
    edits = repr((service_port, paths, headers, rule.action.request_headers, backend.request_headers))
    route = Route(match, "", prefix_rewrite=rule.action.prefix_rewrite)
    return _Forwarding(port, host, service, route, bool(paths), edits)
