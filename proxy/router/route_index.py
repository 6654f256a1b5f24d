"""Finds the rule that a request at a gateway matches, by its host and path. Pure.

The time for a request does not depend on the number of hosts, exact paths or prefixes; only regular expressions, and
matches with the same path, are tried in turn. A route that changes is indexed again alone.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter

from proxy.matching.conditions import Conditions, DecodedRequest
from raftstate.model.keyed_changes import changed_items
from raftstate.model.plan import GatewayRoute, GatewayRule, Match, precedence

ANY_HOST = "*"
COPIES_MAX = 4
"""A route with at most this many hosts, or matches, is entered under each host. Others get a table that their hosts
share, so memory follows hosts plus matches."""
_EXACT, _REGEX, _PREFIX = range(3)
_rank = attrgetter("rank")


class IndexedMatch:
    """One match of a rule."""

    __slots__ = ("_conditions", "match", "rank", "route", "rule")

    def __init__(self, route: str, position: int, rule: GatewayRule, match: Match) -> None:
        self.route, self.rule, self.match = route, rule, match
        self.rank = (precedence(match), route, position)
        self._conditions: Conditions | None = None

    @property
    def conditions(self) -> Conditions:
        """Compiled for the first request that gets this far."""
        if self._conditions is None:
            self._conditions = Conditions(self.match)
        return self._conditions

    @property
    def bucket(self) -> tuple[int, str]:
        """Where a table keeps it. The prefix ``/`` matches every target, ``*`` included."""
        if self.match.path_exact:
            return _EXACT, self.match.path_exact
        prefix = self.match.path_prefix
        return (_PREFIX, "" if prefix == "/" else prefix) if prefix else (_REGEX, "")


class _Lengths:
    """The distinct lengths of a table's keys, the longest first."""

    def __init__(self) -> None:
        self._counts = Counter[int]()
        self.descending: list[int] = []

    def add(self, length: int) -> None:
        self._counts[length] += 1
        if self._counts[length] == 1:
            insort(self.descending, length, key=int.__neg__)

    def remove(self, length: int) -> None:
        self._counts[length] -= 1
        if not self._counts[length]:
            del self._counts[length]
            self.descending.remove(length)


class _PathTable:
    """Matches by their paths; each bucket is sorted by rank."""

    def __init__(self) -> None:
        self.buckets: dict[tuple[int, str], list[IndexedMatch]] = {}
        self._prefixes = _Lengths()

    def add(self, matches: Sequence[IndexedMatch]) -> None:
        for one in matches:
            key = one.bucket
            if key not in self.buckets and key[0] == _PREFIX:
                self._prefixes.add(len(key[1]))
            insort(self.buckets.setdefault(key, []), one, key=_rank)

    def remove(self, route: str, matches: Sequence[IndexedMatch]) -> None:
        for key in {one.bucket for one in matches}:
            self.buckets[key] = [one for one in self.buckets[key] if one.route != route]
            if not self.buckets[key]:
                del self.buckets[key]
                if key[0] == _PREFIX:
                    self._prefixes.remove(len(key[1]))

    def find(self, request: DecodedRequest) -> IndexedMatch | None:
        path, buckets = request.path, self.buckets
        for key in ((_EXACT, path), (_REGEX, "")):
            for one in buckets.get(key, ()):
                if one.conditions.hold(request):
                    return one
        for length in self._prefixes.descending:
            if length <= len(path):
                for one in buckets.get((_PREFIX, path[:length]), ()):
                    if one.conditions.hold(request):
                        return one
        return None


class _Host:
    """The routes of one hostname or wildcard."""

    __slots__ = ("own", "shared")

    def __init__(self) -> None:
        self.own: _PathTable | None = None
        self.shared: dict[str, _PathTable] = {}
        """By route."""

    def find(self, request: DecodedRequest) -> IndexedMatch | None:
        best = self.own.find(request) if self.own is not None else None
        for table in self.shared.values():
            found = table.find(request)
            if found is not None and (best is None or found.rank < best.rank):
                best = found
        return best


class RouteIndex:
    """The routes of one listener."""

    def __init__(self) -> None:
        self.only: IndexedMatch | None = None
        """The match that every request meets, if hosts and paths make no difference."""
        self._routes: Mapping[str, GatewayRoute] = {}
        self._matches: dict[str, list[IndexedMatch]] = {}
        self._hosts: dict[str, _Host] = {}
        self._wildcards = _Lengths()
        self._with_jwt: set[str] = set()

    @property
    def requires_jwt(self) -> bool:
        """Whether a rule has a JWT requirement."""
        return bool(self._with_jwt)

    def update(self, routes: Mapping[str, GatewayRoute]) -> None:
        """Take the listener's routes, by name."""
        before, self._routes = self._routes, routes
        changes = changed_items(before, routes)
        for name, route in changes.items():
            if name in before:
                self._remove(name, before[name])
            if route is not None:
                self._add(name, route)
        if changes:
            self.only = self._only_match()

    def find(self, request: DecodedRequest) -> IndexedMatch | None:
        """Return the most specific match of a request; None if there is no route for it."""
        hosts = self._hosts
        if len(hosts) > 1 or ANY_HOST not in hosts:
            name = host_of(request)
            if (host := hosts.get(name)) is not None and "*" not in name and (found := host.find(request)):
                return found
            if self._wildcards.descending and (found := self._by_wildcard(name, request)):
                return found
        return hosts[ANY_HOST].find(request) if ANY_HOST in hosts else None

    def _by_wildcard(self, name: str, request: DecodedRequest) -> IndexedMatch | None:
        for wildcard in self._wildcards_of(name):
            if (host := self._hosts.get(wildcard)) is not None and (found := host.find(request)):
                return found
        return None

    def _wildcards_of(self, name: str) -> Iterator[str]:
        """Yield the wildcards that could match a host, the longest first; ``*`` stands for at least one character."""
        for length in self._wildcards.descending:
            if length <= len(name):
                yield f"*{name[1 - length :]}"
                yield f"{name[: length - 1]}*"

    def _add(self, name: str, route: GatewayRoute) -> None:
        pairs = [(rule, match) for rule in route.rules for match in rule.matches]
        matches = self._matches[name] = [IndexedMatch(name, number, *pair) for number, pair in enumerate(pairs)]
        if any(rule.listener_jwt or rule.action.jwt is not None for rule in route.rules):
            self._with_jwt.add(name)
        if not matches:
            return
        shared = None
        if len(matches) > COPIES_MAX and len(route.hosts) > COPIES_MAX:
            shared = _PathTable()
            shared.add(matches)
        for hostname in route.hosts:
            if (host := self._hosts.get(hostname)) is None:
                host = self._hosts[hostname] = _Host()
                if _is_wildcard(hostname):
                    self._wildcards.add(len(hostname))
            if shared is not None:
                host.shared[name] = shared
            else:
                host.own = host.own or _PathTable()
                host.own.add(matches)

    def _remove(self, name: str, route: GatewayRoute) -> None:
        self._with_jwt.discard(name)
        matches = self._matches.pop(name)
        for hostname in route.hosts if matches else ():
            host = self._hosts[hostname]
            if host.shared.pop(name, None) is None and host.own is not None:
                host.own.remove(name, matches)
                host.own = host.own if host.own.buckets else None
            if host.own is None and not host.shared:
                del self._hosts[hostname]
                if _is_wildcard(hostname):
                    self._wildcards.remove(len(hostname))

    def _only_match(self) -> IndexedMatch | None:
        host = self._hosts.get(ANY_HOST) if len(self._hosts) == 1 else None
        if host is None or host.own is None or host.shared or len(host.own.buckets) != 1:
            return None
        first = next(iter(host.own.buckets.values()))[0]
        return first if first.conditions.always else None


def host_of(request: DecodedRequest) -> str:
    """Return a request's host in lower case, without its port and without a trailing dot (RFC 3986, 3.2.2)."""
    host = request.headers.first(b"host") or b""
    return host.partition(b":")[0].rstrip(b".").lower().decode("latin-1")


def _is_wildcard(host: str) -> bool:
    return "*" in host and host != ANY_HOST
