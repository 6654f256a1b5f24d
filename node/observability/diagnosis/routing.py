"""Where the entries send a service's calls, and which entry or setting may be behind a failure."""

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any

from node.observability.diagnosis.declared import Key, parents_of, services_of
from node.observability.diagnosis.findings import Reason
from proxy.message.local_reply import APP, AUTH_UNAVAILABLE, MALFORMED, UPSTREAM_FAILED
from raftstate.entries.affected import Entries
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.kinds.request_limits import REQUEST_LIMITS
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER, remote_references
from raftstate.entries.kinds.service_router import SERVICE_ROUTER
from raftstate.entries.kinds.service_splitter import SERVICE_SPLITTER
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.observations import INBOUND, INGRESS, REQUESTS_MAX, FailureStreak
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.request_limits import CLIENT
from raftstate.model.rows.catalog import KIND_INGRESS_GATEWAY
from raftstate.model.values.clusters import peer_of, split_qualified_name
from raftstate.model.values.wording import LISTED_NAMES_MAX, join_names

CHAIN_KINDS = (SERVICE_ROUTER.name, SERVICE_SPLITTER.name, SERVICE_RESOLVER.name)
_DEFAULTS = ("service-defaults", "proxy-defaults")
Request = tuple[str, str]
"""A method and a path."""
_WRONG_SERVICE_CAUSES = ("denied", "not-registered", "route", "unclear")
"""The causes that are to be expected if calls are routed to the wrong service."""


class Routing:
    """The routes, routers, splitters and resolvers of a mesh.

    ``modified``: the ``ModifyIndex`` of each entry. ``services``: the names in the catalog.
    """

    def __init__(self, entries: Entries, modified: Mapping[Key, int], services: Set[str] = frozenset()) -> None:
        self._entries = entries
        self._modified = modified
        self._registered = services
        self._targets: dict[str, list[str]] = {}
        self._routes: dict[str, list[Key]] = {}
        """By gateway."""
        self._destinations: dict[Key, list[str]] = {}
        for (kind, name), entry in entries.items():
            for gateway in [name] if kind == KIND_INGRESS_GATEWAY else parents_of(entry):
                self._routes.setdefault(gateway, []).append((kind, name))

    def other_targets(self, service: str) -> dict[str, list[str]]:
        """Return the other services that a service's router, splitter and resolver send calls to, by entry kind."""
        others = {key[0]: [name for name in self._services(key) if name != service] for key in self._chain(service)}
        return {kind: names for kind, names in others.items() if names}

    def targets(self, service: str) -> list[str]:
        """Return the services that may receive the calls to a service. Services that only redirect are omitted."""
        if service not in self._targets:
            queue = [service]
            destinations = []
            for name in queue:
                others = {item for names in self.other_targets(name).values() for item in names}
                queue += sorted(others.difference(queue))
                redirect = self._resolver(name).get("Redirect") or {}
                leaves = redirect.get("Service", "") not in ("", name) or any(
                    map(redirect.get, ("Datacenter", "Peer"))
                )
                if not others or (name in self._registered and not leaves):
                    destinations.append(name)
            self._targets[service] = destinations
        return self._targets[service]

    def remote_targets(self, service: str) -> list[str]:
        """Return the services in other clusters that a service's resolver selects."""
        return list(remote_references(self._resolver(service)))

    def failover_targets(self, service: str) -> set[str]:
        """Return the services that a service's calls may fail over to."""
        policies = (self._resolver(service).get("Failover") or {}).values()
        items = [item for policy in policies for item in policy.get("Targets") or [policy]]
        local = (item for item in items if not any(map(item.get, ("Peer", "Datacenter", "Datacenters"))))
        return {*self.remote_targets(service), *(item.get("Service", service) for item in local)} if items else set()

    def has_subsets(self, service: str) -> bool:
        """Whether a service's resolver defines subsets."""
        return bool(self._resolver(service).get("Subsets"))

    def _resolver(self, service: str) -> Mapping[str, Any]:
        return self._entries.get((SERVICE_RESOLVER.name, service), {})

    def protocol_entry(self, service: str) -> Key:
        """Return the entry that may set a service's protocol; empty strings if there is none."""
        if self._entries.get(("service-defaults", service), {}).get("Protocol"):
            return "service-defaults", service
        return ("proxy-defaults", "global") if ("proxy-defaults", "global") in self._entries else ("", "")

    def limits_each_client(self, service: str) -> bool:
        """Whether a service has a rate limit per client."""
        limits = self._entries.get((REQUEST_LIMITS.name, service), {}).get("Limits") or ()
        return any(limit.get("Per", "").lower() == CLIENT for limit in limits)

    def rewrites_requests(self, *services: str) -> bool:
        """Whether the router or splitter of one of these services changes the path or the headers of requests."""
        return any(any(_rewrites(self._entries[key])) for name in services for key in self._chain(name))

    def timeout_of(self, streak: FailureStreak) -> tuple[str, str, str] | None:
        """Return the kind and name of the entry whose timeout most likely expired, and the setting.

        The destination's sidecar applies the timeouts of the defaults, and the caller's proxy those of the routes.
        """
        found = [
            (kind, name, ", ".join(settings[:3]))
            for kind, name, entry in self._entries_of(streak)
            if (settings := list(dict.fromkeys(_timeout_settings(entry))))
        ]
        return min(found, key=lambda item: (item[0] in _DEFAULTS) != (streak.direction == INBOUND), default=None)

    def forward_auth_of(self, streak: FailureStreak) -> tuple[str, str] | None:
        """Return the authentication service that failed, and its route; None if none did, or if that is ambiguous."""
        routes = {
            auth["Service"]: name
            for _, name, entry in (self._entries_of(streak) if streak.reason == AUTH_UNAVAILABLE.code else ())
            for rule in entry.get("Rules") or ()
            if (auth := (rule.get("Filters") or {}).get("ForwardAuth"))
        }
        return routes.popitem() if len(routes) == 1 else None

    def external_authz(self, service: str) -> tuple[ExternalAuthz, ...]:
        """Return the servers that authorize a service's requests."""
        return external_authz_among(self._entries, service)

    def _entries_of(self, streak: FailureStreak) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
        requests = streak.requests if streak.direction != INBOUND else ()
        for (kind, name), entry in sorted(self._entries.items()):
            applies = streak.destination in self._services((kind, name))
            if "Parents" in entry:
                applies = applies and streak.source in parents_of(entry) and _may_route(kind, entry, requests)
            else:
                applies = applies or name in (streak.destination, "global")
            if applies:
                yield kind, name, entry

    def path(self, source: str, upstreams: Iterable[str], service: str) -> list[Key]:
        """Return the entries through which a source's calls reach a service, the last modified first.

        ``upstreams``: the services that the source calls by name. A gateway's routes are always included.
        """
        upstreams = set(upstreams)
        if service in upstreams and peer_of(split_qualified_name(service)[1]):
            return []  # no local entry applies to an upstream to a peer
        reachable = self.reachable(source, upstreams)
        if service not in reachable:
            return []
        senders: dict[str, list[Key]] = {}
        for key in (*self._routes.get(source, ()), *(key for name in reachable for key in self._chain(name))):
            for name in self._services(key):
                senders.setdefault(name, []).append(key)
        found = dict.fromkeys(self._chain(service))
        queue = [service]
        for name in queue:
            found |= dict.fromkeys(senders.get(name, ()))
            queue += {key[1] for key in senders.get(name, ()) if key[0] in CHAIN_KINDS}.difference(queue)
        return self.by_recency(found)

    def by_recency(self, keys: Iterable[Key]) -> list[Key]:
        """Sort entries, the last modified first."""
        return sorted(set(keys), key=lambda key: (-self._modified.get(key, 0), key))

    def reachable(self, source: str, upstreams: Iterable[str]) -> set[str]:
        """Return the services that a source's calls may reach. A wildcard listener adds ``*``."""
        names = {*upstreams, *(name for key in self._routes.get(source, ()) for name in self._services(key))}
        pending = list(names)
        while pending:
            more = {name for key in self._chain(pending.pop()) for name in self._services(key)} - names
            names |= more
            pending += more
        return names

    def annotate(
        self,
        path: Sequence[Key],
        service: str,
        reason: Reason,
        streaks: Sequence[FailureStreak],
        request: Request | None = None,
        sent_target: str = "",
    ) -> tuple[str, str]:
        """Return a problem's text and remedy, annotated with the entries on the path to ``service``.

        ``streaks``: the failures on that path. ``request``: the one request to explain, if any. ``sent_target``: its
        target before a gateway's route rewrote it, if known. The remedy starts with an entry only if one of its
        rules matches a failing request, and can cause this kind of failure.
        """
        text = reason.text
        remedy = reason.remedy
        streaks = [item for item in streaks if item.direction != INGRESS or item.is_regression or item.requests]
        responses = [item for item in streaks if item.origin == APP and item.status and reason.cause == "errors"]
        requests = [request] if request else _failing_requests(responses or streaks)
        effects = {key: self._effect(key, service, requests, rewrites=bool(responses)) for key in path}
        if route := self._http_route_to_tcp(path, service, requests, streaks):
            text = f"{text.rstrip('.')}. The protocol of {service} is tcp, so http-route {route} sends it HTTP/1.1"
            remedy = (
                f"set the protocol that {service} speaks (http, http2 or grpc), or replace http-route {route} with a "
                f"tcp-route: {_read_command(*self.protocol_entry(service))}"
            )
        elif reason.cause in ("protocol", "errors") and any(item.origin == MALFORMED for item in streaks):
            remedy = self._protocol_remedy(path, service, remedy)
        elif responses or reason.cause in _WRONG_SERVICE_CAUSES:
            suspect = next((key for key in path if effects[key]), None)
            if suspect is not None and _read_command(*suspect) not in remedy:
                remedy = f"check that this routing is intended: {_read_command(*suspect)}; if so: {remedy}"
        sent = requests
        if request is not None:
            sent = [(request[0], sent_target)] if sent_target else []
        path = [
            key
            for key in path
            if _may_route(key[0], self._entries[key], sent if key[0] == "http-route" else requests)
        ]
        unnamed = [key for key in path if " ".join(key) not in text or effects[key]]
        if not unnamed:
            return text, remedy
        parts = [" ".join(filter(None, (*key, effects[key]))) for key in unnamed[:LISTED_NAMES_MAX]]
        if len(path) > 1 and unnamed[0] == path[0] and self._modified and not any(item.entry for item in streaks):
            parts[0] += " (changed last)"
        if len(unnamed) > LISTED_NAMES_MAX:
            parts.append(f"{len(unnamed) - LISTED_NAMES_MAX} more")
        return f"{text.rstrip('.')}. Routing: {'; '.join(parts)}", remedy

    def _http_route_to_tcp(
        self, path: Sequence[Key], service: str, requests: Sequence[Request], streaks: Sequence[FailureStreak]
    ) -> str:
        """Return the ``http-route`` that gets invalid responses from a service declared as TCP; empty if none."""
        is_invalid = any(item.direction == INGRESS and item.reason == UPSTREAM_FAILED.code for item in streaks)
        if not is_invalid or declared_protocol(self._entries, service) != "tcp":
            return ""
        routes = (key for key in path if key[0] == "http-route")
        return next((key[1] for key in routes if _may_route(key[0], self._entries[key], requests)), "")

    def _protocol_remedy(self, path: Sequence[Key], service: str, remedy: str) -> str:
        """Add the other explanation of a protocol mismatch, a wrong service. The later change comes first."""
        senders = (key for key in path if key[0] != "http-route" and (key[0] not in CHAIN_KINDS or key[1] != service))
        if (sender := next(senders, None)) is None:
            return remedy
        other = f"if {service} is the wrong service, correct {' '.join(sender)}: {_read_command(*sender)}"
        is_later = self._modified.get(sender, 0) > self._modified.get(self.protocol_entry(service), 0)
        return f"{other}; or, {remedy}" if is_later else f"{remedy}; or, {other}"

    def _effect(self, key: Key, service: str, requests: Sequence[Request], *, rewrites: bool) -> str:
        """Describe what a router, splitter or resolver does to these requests on their way to ``service``."""
        kind, name = key
        entry = self._entries[key]
        if kind not in CHAIN_KINDS:
            return ""
        if kind == SERVICE_ROUTER.name:
            entry = {"Routes": _rules(entry, requests)}
            if not entry["Routes"]:
                return ""
        effects = list(dict.fromkeys(_rewrites(entry))) if rewrites else []
        if name != service:
            verb = _routing_verb(kind, entry)
            others = [item for item in self._services(key) if item != name]
            effects.insert(0, f"{verb} to {service if service in others else join_names(others or [service])}")
        return join_names(effects) if effects else ""

    def _chain(self, service: str) -> list[Key]:
        return [(kind, service) for kind in CHAIN_KINDS if (kind, service) in self._entries]

    def _services(self, key: Key) -> list[str]:
        if key not in self._destinations:
            entry = self._entries[key]
            listed = (item for listener in entry.get("Listeners") or () for item in listener.get("Services") or ())
            wildcard = ["*"] if any(item.get("Name") == "*" for item in listed) else []
            self._destinations[key] = [*services_of(key[0], entry), *wildcard]
        return self._destinations[key]


def _routing_verb(kind: str, entry: Mapping[str, Any]) -> str:
    if entry.get("Redirect"):
        return "redirects"
    return "fails over" if kind == SERVICE_RESOLVER.name else "routes"


def _may_route(kind: str, entry: Mapping[str, Any], requests: Sequence[Request]) -> bool:
    """Whether an entry may apply to one of the requests, or they are not known."""
    if kind == SERVICE_ROUTER.name:
        return bool(_rules(entry, requests))
    if kind != "http-route" or not requests:
        return True
    matches = (match for rule in entry.get("Rules") or () for match in rule.get("Matches") or [{}])
    paths = (match.get("Path") or {} for match in matches)
    prefixes = tuple(path.get("Value", "") if path.get("Match") in ("prefix", "exact") else "" for path in paths)
    return any(target.startswith(prefix.rstrip("/")) for _, target in requests for prefix in prefixes)


def _failing_requests(streaks: Sequence[FailureStreak]) -> list[Request]:
    """Return the requests that fail, as their callers sent them; none if they are not all known."""
    sent = [item for item in streaks if item.direction != INBOUND]
    sent = [item for item in sent if item.is_regression] or sent
    is_complete = all(0 < len(item.requests) < REQUESTS_MAX for item in sent)
    return [request for item in sent for request in item.requests] if is_complete else []


def _rules(router: Mapping[str, Any], requests: Sequence[Request]) -> list[Mapping[str, Any]]:
    """Return a router's rules that may match one of the requests; all of them if no request is known."""
    rules = router.get("Routes") or ()
    return [rule for rule in rules if not requests or any(_may_match(rule, *request) for request in requests)]


def _may_match(rule: Mapping[str, Any], method: str, target: str) -> bool:
    """Whether a request satisfies a rule's method and literal path. Other conditions are assumed to hold."""
    match = (rule.get("Match") or {}).get("HTTP") or {}
    path = target.partition("?")[0]
    exact = match.get("PathExact") or ""
    prefix = match.get("PathPrefix") or ""
    if match.get("CaseInsensitive"):
        path = path.lower()
        exact = exact.lower()
        prefix = prefix.lower()
    methods = [item.upper() for item in match.get("Methods") or [method]]
    return method.upper() in methods and path.startswith(prefix) and exact in ("", path)


def _rewrites(entry: Mapping[str, Any]) -> Iterator[str]:
    """Describe how a router or splitter changes requests. Header values are omitted, because they may be secret."""
    destinations = [route.get("Destination") or {} for route in entry.get("Routes") or ()]
    for item in (*destinations, *(entry.get("Splits") or ())):
        if prefix := item.get("PrefixRewrite"):
            yield f"rewrites the path to {prefix}"
        if headers := sorted({name for names in (item.get("RequestHeaders") or {}).values() for name in names or ()}):
            yield f"changes the header {join_names(headers)}"


def _timeout_settings(value: Any, parent: str = "") -> Iterator[str]:
    for key, item in value.items() if isinstance(value, Mapping) else ():
        if isinstance(item, Mapping | list):
            for part in item if isinstance(item, list) else [item]:
                yield from _timeout_settings(part, key)
        elif "timeout" in f"{parent}{key}".lower() and "connect" not in key.lower() and item not in (0, "", "0s"):
            yield f"{key} {item}"


def _read_command(kind: str, name: str) -> str:
    return f"lictor config read -kind {shlex.quote(kind)} -name {shlex.quote(name)}"
