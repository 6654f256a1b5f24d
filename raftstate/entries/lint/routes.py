"""Gateway routes that get no traffic: their parent or hostname is not served, or another rule takes precedence."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice

from raftstate.entries.gateway_routes import ROUTE_KINDS, ROUTES, common_hosts, covers
from raftstate.entries.gateway_rules import compiled_match
from raftstate.entries.kinds.api_gateway import API_GATEWAY, Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE, HttpRouteEntry, Parent, RouteMatch
from raftstate.entries.kinds.tcp_route import TCP_ROUTE
from raftstate.entries.lint.dangling import missing_entry
from raftstate.entries.lint.matches import contradiction, includes, with_lower_case_headers
from raftstate.entries.lint.rules import EARLIER_MAX
from raftstate.entries.lint.view import ClusterView, EntryChanges, did_you_mean
from raftstate.entries.references import EntryKey
from raftstate.entries.schema import Problems
from raftstate.model.proxy.plan import Match, precedence

Binding = tuple[str, str, str]
"""(gateway, listener, hostname)"""
Scope = frozenset[Binding]
"""All the (gateway, listener, hostname) combinations on which a route is served."""
AFFECTED_MAX = 1000
"""The maximum number of stored routes that are checked again after a write."""


@dataclass(frozen=True)
class _RankedMatch:
    route: str
    at: str
    match: Match
    rank: tuple[int | str, ...]
    """The gateway uses the match with the lowest rank."""


PathTable = dict[tuple[str, str], list[_RankedMatch]]
"""Matches in order of rank, keyed by (exact path, prefix). For a regular expression, both are empty."""


def _by_path(matches: Iterable[_RankedMatch]) -> PathTable:
    table: PathTable = {}
    for item in sorted(matches, key=lambda item: item.rank):
        table.setdefault((item.match.path_exact, item.match.path_prefix), []).append(item)
    return table


def _ignored_values(route: HttpRouteEntry) -> Problems:
    """Yield warnings for match values that are ignored, as they also are in Consul."""
    for number, rule in enumerate(route.rules):
        for position, match in enumerate(rule.matches):
            at = f"Rules[{number}].Matches[{position}]"
            if match.path is not None and not match.path.match and match.path.value not in ("", "/"):
                text = "is ignored without Match, so every path matches: set Match to prefix, exact or regex"
                yield f"{at}.Path.Value", text
            for field, conditions in (("Headers", match.headers), ("Query", match.query)):
                for index, condition in enumerate(conditions):
                    if condition.match == "present" and condition.value:
                        yield (
                            f"{at}.{field}[{index}].Value",
                            "is ignored when Match is 'present': use 'exact' to compare it",
                        )


class GatewayRoutes:
    """Finds the problems of the ``http-route`` and ``tcp-route`` entries in a view."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._scopes: dict[EntryKey, Scope] = {}
        self._matches: dict[str, list[_RankedMatch]] = {}
        self._tables: dict[Binding, PathTable] = {}

    def problems(self, key: EntryKey) -> Problems:
        """Yield the problems of a route; none for other kinds."""
        if key[0] not in ROUTE_KINDS:
            return
        parents = self._view.parsed(key).parents
        if not parents:
            yield "Parents", "is empty, so no gateway serves this route"
        for number, parent in enumerate(parents):
            yield from self._parent_problems(key[0], parent, f"Parents[{number}]")
        if key[0] == HTTP_ROUTE.name:
            yield from self._unserved_hostnames(key)
            yield from self._unreachable_matches(key)
            yield from _ignored_values(self._view.parsed(key))
        elif earlier := [name for _, name in self._competing_routes(key) if name < key[1]]:
            text = f"{TCP_ROUTE.name} {earlier[0]!r} uses the same listener, and the first route by name wins"
            yield "Parents", f"gets no connections: {text}"

    def affected_by(self, changes: EntryChanges) -> list[EntryKey]:
        """Return the other routes that share a hostname with a changed route, or whose gateway changes."""
        gateways = {name for kind, name in changes if kind == API_GATEWAY.name}
        keys = {key for key in self._routes if gateways and any(p.name in gateways for p in self._parents(key))}
        for binding in {binding for key in self._routes if key in changes for binding in self._scope(key)}:
            keys.update(self._by_binding[binding])
        return sorted(keys - changes.keys())[:AFFECTED_MAX]

    def _parent_problems(self, kind: str, parent: Parent, at: str) -> Problems:
        gateway = API_GATEWAY.name, parent.name
        if gateway not in self._view.entries:
            yield from missing_entry(self._view, at, gateway)
            return
        listeners: tuple[Listener, ...] = self._view.parsed(gateway).listeners
        selected = [item for item in listeners if parent.selects(item.name, item.port)]
        label, names = f"{API_GATEWAY.name} {parent.name!r}", [item.name for item in listeners]
        if parent.section_name and parent.section_name not in names:
            known = f"; it has {', '.join(map(repr, names[:8]))}" if names else ""
            advice = did_you_mean(parent.section_name, names) or known
            yield f"{at}.SectionName", f"{label} has no listener {parent.section_name!r}{advice}"
        elif not selected:
            which = f" {parent.section_name!r}" if parent.section_name else ""
            yield at, f"{label} has no listener{which}" + (f" on port {parent.port}" if parent.port else "")
        elif not self._listeners(kind, parent):
            protocol = selected[0].protocol
            text = f"listener {selected[0].name!r} of {label} has Protocol {protocol}"
            yield at, f"{text}, so it accepts only {ROUTES[protocol].name} entries"

    def _unserved_hostnames(self, key: EntryKey) -> Problems:
        parent_listeners = [(parent.name, self._listeners(key[0], parent)) for parent in self._parents(key)]
        if not parent_listeners or not all(listeners for _, listeners in parent_listeners):
            return  # a parent that is missing, or hidden by ACLs, may serve these hostnames
        pairs = [(gateway, listener) for gateway, listeners in parent_listeners for listener in listeners]
        for number, host in enumerate(self._view.parsed(key).hostnames):
            if any(self._hosts_at(gateway, listener, (host,)) for gateway, listener in pairs):
                continue
            if any(common_hosts(listener.hostname, (host,)) for _, listener in pairs):
                text = f"requests for {host!r} go to a listener with a more specific Hostname: attach the route to it"
            else:
                served_hosts = sorted({listener.hostname for _, listener in pairs})
                advice = did_you_mean(host, served_hosts) or f"; they serve {', '.join(served_hosts[:8])}"
                text = f"none of the route's listeners serves {host!r}{advice}"
            yield f"Hostnames[{number}]", f"can never match: {text}"

    def _unreachable_matches(self, key: EntryKey) -> Problems:
        scope = self._scope(key)
        by_path = self._table(min(scope)) if scope else _by_path(self._ranked(key[1]))
        regexes = by_path.get(("", ""), [])
        for candidate in self._ranked(key[1]):
            if reason := contradiction(candidate.match):
                yield candidate.at, f"can never match: {reason}"
                continue
            # A more specific path has precedence, so only the same path or a regex can take all its requests.
            same_path = by_path[candidate.match.path_exact, candidate.match.path_prefix]
            for other in islice(chain(same_path, regexes), EARLIER_MAX):
                if other.rank >= candidate.rank or not scope <= self._scope((key[0], other.route)):
                    continue
                if includes(other.match, candidate.match):
                    winner = other.at if other.route == candidate.route else f"{other.at} of {key[0]} {other.route!r}"
                    yield candidate.at, f"can never match: {winner} takes precedence and matches all of its requests"
                    break

    def _table(self, binding: Binding) -> PathTable:
        if binding not in self._tables:
            matches = chain.from_iterable(self._ranked(name) for _, name in self._by_binding[binding])
            self._tables[binding] = _by_path(matches)
        return self._tables[binding]

    def _ranked(self, route: str) -> list[_RankedMatch]:
        if route not in self._matches:
            matches = self._matches[route] = []
            for number, rule in enumerate(self._view.parsed((HTTP_ROUTE.name, route)).rules):
                for position, route_match in enumerate(rule.matches or (RouteMatch(),)):
                    at = f"Rules[{number}]" + (f".Matches[{position}]" if rule.matches[1:] else "")
                    match = with_lower_case_headers(compiled_match(route_match))
                    matches.append(_RankedMatch(route, at, match, (*precedence(match), route, len(matches))))
        return self._matches[route]

    def _competing_routes(self, key: EntryKey) -> list[EntryKey]:
        """Return the other routes that are served wherever this one is."""
        scope = self._scope(key)
        candidates = self._by_binding[min(scope)] if scope else ()
        return [other for other in candidates if other != key and scope <= self._scope(other)]

    @cached_property
    def _routes(self) -> list[EntryKey]:
        return sorted(key for key in self._view.entries if key[0] in ROUTE_KINDS)

    @cached_property
    def _by_binding(self) -> dict[Binding, list[EntryKey]]:
        routes: dict[Binding, list[EntryKey]] = {}
        for key in self._routes:
            for binding in self._scope(key):
                routes.setdefault(binding, []).append(key)
        return routes

    def _scope(self, key: EntryKey) -> Scope:
        if key not in self._scopes:
            self._scopes[key] = frozenset(self._bindings(key))
        return self._scopes[key]

    def _bindings(self, key: EntryKey) -> Iterator[Binding]:
        route = self._view.parsed(key)
        if key[0] == TCP_ROUTE.name and not route.services:
            return
        hostnames = route.hostnames if key[0] == HTTP_ROUTE.name else ()
        for parent in route.parents:
            if (API_GATEWAY.name, parent.name) not in self._view.entries:
                selector = f"{key[0]}/{parent.section_name}:{parent.port}"  # stands for the unknown listeners
                yield from ((parent.name, selector, host.lower()) for host in hostnames or ("*",))
            for listener in self._listeners(key[0], parent):
                yield from (
                    (parent.name, listener.name, h.lower()) for h in common_hosts(listener.hostname, hostnames)
                )

    def _parents(self, key: EntryKey) -> tuple[Parent, ...]:
        parents: tuple[Parent, ...] = self._view.parsed(key).parents
        return parents

    def _listeners(self, kind: str, parent: Parent) -> list[Listener]:
        """Return the listeners that a parent reference selects, and that accept this kind of route."""
        gateway = API_GATEWAY.name, parent.name
        listeners = self._view.parsed(gateway).listeners if gateway in self._view.entries else ()
        return [
            item for item in listeners if parent.selects(item.name, item.port) and ROUTES[item.protocol].name == kind
        ]

    def _hosts_at(self, gateway: str, listener: Listener, hostnames: tuple[str, ...]) -> list[str]:
        """Return the hostnames that reach a listener, excluding those of a more specific listener on its port."""
        if not (hosts := common_hosts(listener.hostname, hostnames)):
            return []
        narrower = [
            other.host_pattern
            for other in self._view.parsed((API_GATEWAY.name, gateway)).listeners
            if other.port == listener.port and other.host_pattern not in ("", listener.host_pattern)
            if covers(listener.host_pattern or "*", other.host_pattern)
        ]
        return [host for host in hosts if not any(covers(pattern, host) for pattern in narrower)]
