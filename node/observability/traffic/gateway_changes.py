"""Where a gateway would send the observed requests after a change of its listeners and routes. Pure.

As in `rerouting`, each request is traced back through the old routes, and forward through the new. Its hostname and
listener are not recorded, so all are tried.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property
from operator import attrgetter
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from node.observability.traffic.decisions import Entries
from node.observability.traffic.egress import CHAIN_KINDS
from node.observability.traffic.path_sets import Overlap
from node.observability.traffic.rerouting import Arrival, arrivals, is_at, matched, origins, rewritten, routes_of
from proxy.matching.hostnames import Hostnames
from raftstate.entries.gateway_routes import ROUTES, AttachedRoutes, common_hosts, covers, listing_of
from raftstate.entries.gateway_rules import compiled_rule, ingress_route, with_listener_jwt
from raftstate.entries.ingress import INGRESS, default_host, is_tcp_listener, wildcard_ports
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry
from raftstate.entries.kinds.ingress_gateway import ALL, IngressEntry
from raftstate.entries.kinds.tcp_route import TCP_ROUTE, TcpRouteEntry
from raftstate.model.proxy.aliases import with_aliases
from raftstate.model.proxy.plan import Backend, GatewayRule, Match, Plan, Route, precedence
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.route_filters import RouteFilters
from raftstate.model.rows.ports import split_port_reference
from raftstate.model.values.name_case import name_key

_ANY_REQUEST = Match(path_prefix="/")
_NO_FILTERS = Route(_ANY_REQUEST, "")
_rank = attrgetter("rank")


class _Place(NamedTuple):
    """The requests to a port that select the same listener as each other, both before and after the change."""

    port: int
    hostname: str = ""
    """The most specific one of the listeners' hostnames that they match."""


class Origin(NamedTuple):
    """Where the entries define a forwarding."""

    gateway: tuple[str, str]
    listener: int
    route: tuple[str, str]
    """The gateway again, if it is an ``ingress-gateway``."""
    rule: int
    """The position in ``Rules``, or in the ``Services`` of an ingress gateway's listener."""
    service: str = ""
    """Empty if the gateway responds itself."""
    redirects: bool = False


class Succession(NamedTuple):
    """A forwarding, and one that may take its requests after the change."""

    old: Origin
    new: Origin
    matches: tuple[Match, ...]
    """What these requests satisfy; empty if they were forwarded with another path."""
    gains_requests: bool = False
    """Whether the new service gets a larger share of them."""
    is_edited: bool = False
    """Whether they are forwarded with another path or other headers."""


class AliasRestriction(NamedTuple):
    """A rule whose restrictions begin to apply to the aliases of its requests, which another rule has forwarded."""

    old: Origin
    """What has forwarded them."""
    like: Origin
    """The rule whose restrictions they have had."""
    new: Origin
    match: Match
    """That of the new rule, as it is written."""
    matches: tuple[Match, ...]
    """What these requests satisfy; empty if they were forwarded with another path."""
    unless: tuple[Match, ...]
    """The requests that are no aliases, or have an exact rule."""


class _Forwarding(NamedTuple):
    """One match of a gateway's rule with one of its services, for one place and hostname."""

    place: _Place
    host: str
    rank: tuple[int, ...]
    """Among those that match a request, the lowest takes it."""
    service: str
    """Empty if the gateway responds itself, with an error or a redirect."""
    weight: float
    route: Route
    """The match, and the rewrite of a prefix."""
    replaces_path: bool
    """Whether the path is rewritten in another way, which is not traced."""
    edits: str
    """All else that permissions may see. Only for comparisons."""
    origin: Origin
    restrictions: frozenset[str]
    """Its JWT requirement and access rules, or that it has no services. Only for comparisons."""

    @property
    def key(self) -> str:
        """Where it forwards. That stays the same if its rule only moves in the entries."""
        return repr(self[:-2])

    def restricts_aliases_at(self, other: _Forwarding) -> bool:
        """Whether its restrictions apply to those of its aliases that the other takes, as in `route_index`."""
        if not self.restrictions or self.place != other.place or self.rank >= other.rank:
            return False
        exact = other.route.match.path_exact
        is_exempt = bool(exact) and exact != self.route.match.path_exact
        shares_hosts = covers(self.host, other.host) or covers(other.host, self.host)
        shares_service = bool(other.service) and name_key(self.service) in ("", name_key(other.service))
        return shares_hosts and shares_service and not is_exempt

    @property
    def selector(self) -> tuple[_Place, str, Match]:
        """What decides whether a request is eligible."""
        return self.place, self.host, self.route.match


_Rule = tuple[_Place, Iterable[str], GatewayRule, Origin]
"""A rule with its hostnames."""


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


def _wildcard_gateways(keys: Iterable[tuple[str, str]], before: Entries, after: Entries) -> set[str]:
    """Return the ingress gateways with a ``*`` if a protocol changes, because that selects services by theirs."""
    defaults = (name for kind, name in keys if kind in ("service-defaults", "proxy-defaults"))
    if all(declared_protocol(before, name) == declared_protocol(after, name) for name in defaults):
        return set()
    return {name for (kind, name), entry in before.items() if kind == INGRESS and wildcard_ports(entry)}


def changed_gateways(keys: Collection[tuple[str, str]], before: Entries, after: Entries) -> dict[str, GatewayChange]:
    """Return the gateways that may forward differently, by name. ``keys``: the entries that change."""
    names = gateways_of(keys, before, after) | _wildcard_gateways(keys, before, after)
    return {name: GatewayChange(name, before, after) for name in names}


class GatewayChange:
    """What one gateway forwards before and after a change."""

    def __init__(self, gateway: str, before: Entries, after: Entries) -> None:
        sides = before, after
        places = {_place_of(listener) for side in sides for listener in _listeners(gateway, side)}
        self._named = {name for side in sides for kind, name in side if kind in (*CHAIN_KINDS, "service-defaults")}
        self._old, self._new = (
            {item.key: item for item in _forwardings(_rules(gateway, side, places, self._named))} for side in sides
        )
        self._added = [item for key, item in self._new.items() if key not in self._old]
        self._old_ranks = {item.selector: item.rank for item in sorted(self._old.values(), key=_rank, reverse=True)}
        self.matters = self._old.keys() != self._new.keys()

    def new_arrivals(
        self, old_plan: Callable[[str], Plan], new_plan: Callable[[str], Plan], service: str, method: str, path: str
    ) -> Iterator[tuple[Arrival | None, bool]]:
        """Like `rerouting.new_arrivals`. None means that no route may be left for the request."""
        for stored, is_kept in self._affected:
            if (old := self._resolved(stored, service)) is None:
                continue
            for sent, recorded in _sent(old, old_plan(old.service), service, method, path):
                candidates = [old, *self._added] if is_kept else self._new.values()
                takers, is_certain = self._takers(old, candidates, method, sent)
                if not is_certain or not all(item.service for item in takers):
                    yield None, False
                for new in (item for item in takers if item.service and item.key != old.key):
                    is_same = (new.edits, new.route.prefix_rewrite) == (old.edits, old.route.prefix_rewrite)
                    is_same &= new.route == old.route or not (new.route.prefix_rewrite or new.replaces_path)
                    for arrival in arrivals(new_plan(new.service), method, _forwarded(new, sent)):
                        yield arrival, is_same and (arrival.path, arrival.edits) == (recorded.path, recorded.edits)

    @property
    def origins(self) -> tuple[list[Origin], list[Origin]]:
        """Those of the old forwardings, and of the new ones."""
        return [item.origin for item in self._old.values()], [item.origin for item in self._new.values()]

    def lost_redirects(self) -> list[Origin]:
        """Return the redirects that are removed, or that match other requests."""
        return [old.origin for key, old in self._old.items() if old.origin.redirects and key not in self._new]

    def successions(self) -> Iterator[Succession]:
        """Pair each old forwarding with the new ones that may take its requests."""
        for key, old in self._old.items():
            if key in self._new and (old.service or old.origin.redirects):
                yield Succession(old.origin, self._new[key].origin, _recorded_matches(old, old))
        weights: Counter[object] = Counter()
        for item in self._old.values():
            weights[item.selector, item.rank, item.service] += round(item.weight * 1e6)
        for old, is_kept in self._affected:
            for new in self._takers(old, [old, *self._added] if is_kept else self._new.values(), "", "")[0]:
                gains = round(new.weight * 1e6) > weights[old.selector, old.rank, new.service]
                if new.service and new.key != old.key and (gains or new.service == old.service):
                    is_edited = (new.edits, new.route.prefix_rewrite) != (old.edits, old.route.prefix_rewrite)
                    yield Succession(old.origin, new.origin, _recorded_matches(old, new), gains, is_edited)

    def alias_restrictions(self, *, were_literal: bool = False) -> Iterator[AliasRestriction]:
        """Yield what may newly restrict the requests of each old forwarding, although it does not match them.

        ``were_literal``: whether the old rules restricted no aliases.
        """
        restricting = [item for item in self._new.values() if item.restrictions]
        before = {} if were_literal else {(item.selector, item.service): item for item in self._old.values()}
        changed = [item for item in restricting if were_literal or not self._is_unchanged(item)]
        affected = {old.key for old, _ in self._affected}
        exact = [item for item in self._new.values() if item.route.match.path_exact]
        for key, old in self._old.items():
            candidates = restricting if key in affected else changed
            if not candidates or not old.service or self._old_ranks[old.selector] < old.rank:
                continue
            takers = [self._new[key]] if key not in affected else self._takers(old, self._new.values(), "", "")[0]
            for new in candidates:
                if not any(
                    new.restricts_aliases_at(item) and new.restrictions - item.restrictions for item in takers
                ):
                    continue
                like = before.get((new.selector, new.service), old)
                like = like if like.restricts_aliases_at(old) else old
                match = new.route.match
                aliases = with_aliases(match)
                if new.restrictions <= like.restrictions or matched(aliases, "", "", old.route.match) is Overlap.NONE:
                    continue
                exceptions = (item.route.match for item in exact if _is_exception(item, new, old))
                matches = (old.route.match, aliases) if _recorded_matches(old, old) else ()
                yield AliasRestriction(old.origin, like.origin, new.origin, match, matches, (match, *exceptions))

    def _is_unchanged(self, new: _Forwarding) -> bool:
        old = self._old.get(new.key)
        return old is not None and old.restrictions == new.restrictions

    @cached_property
    def _affected(self) -> list[tuple[_Forwarding, bool]]:
        """The old forwardings that may lose requests, each with whether it is kept."""
        affected = []
        for key, old in self._old.items():
            is_kept = key in self._new
            if not old.service or self._old_ranks[old.selector] < old.rank:
                continue  # it has forwarded no request
            if not is_kept or old.service == ALL or self._takers(old, [old, *self._added], "", "")[0] != [old]:
                affected.append((old, is_kept))
        return affected

    def _resolved(self, item: _Forwarding, service: str) -> _Forwarding | None:
        """Resolve the ``*`` of an ``ingress-gateway``, which is left only for the services that have no entries."""
        if item.service != ALL:
            return item
        return None if service in self._named else item._replace(service=service, host=default_host(service))

    def _takers(
        self, old: _Forwarding, candidates: Iterable[_Forwarding], method: str, path: str
    ) -> tuple[list[_Forwarding], bool]:
        """Return the candidates that may take a request that ``old`` took, and whether one certainly does."""
        match = old.route.match
        possible = []
        certain = []
        for new in (self._resolved(item, old.service) for item in candidates if item.place == old.place):
            if new is None or not (covers(new.host, old.host) or covers(old.host, new.host)):
                continue
            if self._old_ranks.get(new.selector, old.rank) < old.rank:
                continue  # the request did not match that before
            overlap = Overlap.ALL if new.route.match == match else matched(new.route.match, method, path, match)
            if overlap is not Overlap.NONE:
                possible.append(new)
            if overlap is Overlap.ALL and covers(new.host, old.host):
                certain.append(new)
        best = min(map(_rank, certain), default=None)
        return [new for new in possible if best is None or new.rank <= best], bool(certain)


def _is_exception(exact: _Forwarding, restriction: _Forwarding, old: _Forwarding) -> bool:
    """Whether an exact rule takes some aliases of a restriction, for all hosts of the old forwarding."""
    if exact.place != old.place or exact.rank >= old.rank or not covers(exact.host, old.host):
        return False
    aliases = with_aliases(restriction.route.match)
    return matched(aliases, "", "", exact.route.match) is not Overlap.NONE


def _recorded_matches(old: _Forwarding, new: _Forwarding) -> tuple[Match, ...]:
    return () if old.replaces_path or old.route.prefix_rewrite else (old.route.match, new.route.match)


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


def _forwardings(rules: Iterable[_Rule]) -> Iterator[_Forwarding]:
    ties: Counter[object] = Counter()
    for place, hosts, rule, origin in rules:
        backends = rule.backends or [Backend("")]
        for host, match in ((host.lower(), match) for host in hosts for match in rule.matches):
            tie = place, host, match.path_exact, match.path_prefix, precedence(match)
            rank = ("*" in host, -len(host), *precedence(match), ties[tie])
            ties[tie] += 1
            narrowed = place.hostname if place.hostname and covers(host, place.hostname) else host
            yield from (_forwarding(place, narrowed, rank, match, rule, backend, origin) for backend in backends)


def _listeners(gateway: str, entries: Entries) -> Iterable[Listener]:
    entry = entries.get((API_GATEWAY.name, gateway))
    return () if entry is None else msgspec.convert(entry, GatewayEntry).listeners


def _place_of(listener: Listener) -> _Place:
    return _Place(listener.port, listener.host_pattern)


def _rules(gateway: str, entries: Entries, places: set[_Place], named: set[str]) -> Iterator[_Rule]:
    """Yield a gateway's rules, in the order that decides between equally specific ones."""
    if (API_GATEWAY.name, gateway) not in entries:
        yield from _ingress_rules(gateway, entries, named)
        return
    attached = AttachedRoutes(gateway, listing_of(entries))
    listeners = {_place_of(item): (number, item) for number, item in enumerate(_listeners(gateway, entries))}
    for port in sorted({place.port for place in listeners}):
        own = Hostnames(place.hostname for place in listeners if place.port == port)
        known = Hostnames(place.hostname for place in places if place.port == port)
        for hostname in sorted(known.all):
            if (selected := own.match(hostname)) is None:
                continue
            position, listener = listeners[_Place(port, selected)]
            for name, route in attached.for_listener(listener):
                key = ROUTES[listener.protocol].name, name
                hosts = common_hosts(listener.hostname, getattr(route, "hostnames", ()))
                hosts = [host for host in hosts if covers(host, hostname) or known.match(host.lower()) == hostname]
                for number, rule in enumerate(_compiled_rules(route)):
                    yield (
                        _Place(port, hostname),
                        hosts,
                        _at_listener(rule, listener),
                        Origin((API_GATEWAY.name, gateway), position, key, number),
                    )


def _at_listener(rule: GatewayRule, listener: Listener) -> GatewayRule:
    """Return a rule with the JWT requirement that is in effect."""
    override = listener.override.jwt if listener.override is not None else None
    jwt = override or (listener.default.jwt if listener.default is not None else None)
    if jwt is None or not with_listener_jwt(rule, overrides=override is not None).listener_jwt:
        return rule
    return replace(rule, action=replace(rule.action, jwt=jwt))


def _compiled_rules(route: HttpRouteEntry | TcpRouteEntry) -> Iterable[GatewayRule]:
    if isinstance(route, HttpRouteEntry):
        return map(compiled_rule, route.rules)
    return [GatewayRule((_ANY_REQUEST,), _NO_FILTERS, tuple(Backend(item.reference) for item in route.services))]


def _ingress_rules(gateway: str, entries: Entries, named: set[str]) -> Iterator[_Rule]:
    key = INGRESS, gateway
    for position, listener in enumerate(msgspec.convert(entries.get(key, {}), IngressEntry).listeners):
        for number, item in enumerate(listener.services):
            names = [item.name]
            if item.name == ALL:
                others = sorted({ALL, *named} - {other.name for other in listener.services if other is not item})
                names = [name for name in others if declared_protocol(entries, name) == listener.protocol.lower()]
            for compiled in (ingress_route(replace(item, name=name)) for name in names):
                hosts = ["*"] if is_tcp_listener(listener) else compiled.hosts
                yield _Place(listener.port), hosts, compiled.rules[0], Origin(key, position, key, number)


def _forwarding(
    place: _Place, host: str, rank: tuple[int, ...], match: Match, rule: GatewayRule, backend: Backend, origin: Origin
) -> _Forwarding:
    redirects = bool(rule.action.redirect or backend.redirect)
    service, service_port = ("", "") if redirects else split_port_reference(backend.service)
    origin = origin._replace(service=service, redirects=redirects)
    filters = [item or RouteFilters() for item in (rule.filters, backend.filters)]
    paths = [path for item in filters for path in (item.path_rewrite, item.prefix_rewrite) if path]
    headers = [(item.host_rewrite, item.repeated_request_headers) for item in filters]
    edits = repr((service_port, paths, headers, rule.action.request_headers, backend.request_headers))
    route = Route(match, "", prefix_rewrite=rule.action.prefix_rewrite)
    is_closed = not rule.backends and not redirects
    settings = () if redirects else (rule.action.jwt, *rule.action.guards, is_closed)
    restrictions = frozenset(repr(item) for item in settings if item)
    return _Forwarding(place, host, rank, service, backend.weight, route, bool(paths), edits, origin, restrictions)
