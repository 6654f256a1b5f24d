"""Compares each route with those that may take over its requests: their timeouts, filters and targets. Pure.

`rerouting` and `gateway_changes` decide whether the intentions allow the requests there.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import product
from math import inf
from typing import NamedTuple

import msgspec

from node.observability.traffic.decisions import Entries
from node.observability.traffic.egress import CHAIN_KINDS
from node.observability.traffic.entry_fields import Fields, differences, without, without_zeros
from node.observability.traffic.findings import Calls, ChangedEntries, Finding, calls_to, findings_of, used_targets
from node.observability.traffic.gateway_changes import AliasRestriction, GatewayChange, Origin, Succession
from node.observability.traffic.path_sets import Overlap
from node.observability.traffic.rerouting import matched, routes_of
from node.observability.traffic.service_settings import DEFAULTS, GLOBAL, stricter_settings
from raftstate.entries.compiler import ROUTER
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.ingress_gateway import ALL
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.references import EntryKey
from raftstate.entries.upstream_limits import GatewayLimits, gateway_limits, limits_by_service
from raftstate.model.proxy.plan import NO_TIMEOUT_S, Plan, ResolverNode, Route, Split, SplitterNode, Target
from raftstate.model.values.durations import format_duration

_LIMIT_FIELDS = tuple(field.encode_name for field in msgspec.structs.fields(GatewayLimits))
_GATEWAY_KINDS = (API_GATEWAY.name, INGRESS, *ROUTE_KINDS, DEFAULTS, GLOBAL[0])
"""The kinds that decide which route takes a request."""
_RESTRICTIONS = ("JWT", "ForwardAuth", "ClientAddresses")
_Timeouts = dict[str, list[float]]
"""By field: the timeouts that some of the requests get if a rule does not set it."""


class _Share(NamedTuple):
    """The requests of a route that go to one target."""

    weight: float
    target: Target
    failover: list[Target]
    request_timeout_s: float


class _Way(NamedTuple):
    """One route of a plan."""

    route: Route
    fields: Fields
    """The route as its router has it; empty for the default route."""
    shares: dict[object, _Share]
    """By the `_instances` of their targets."""


def _instances(target: Target) -> object:
    """Return what selects a target's instances. The name of a subset does not."""
    return target.service, target.subset_filter, target.only_passing, target.cluster


def _ways(change: ChangedEntries, entries: Entries, plan: Plan) -> list[_Way]:
    routes = routes_of(plan)
    written: list[Fields] = change.fields(entries, (ROUTER, plan.service)).get("Routes", [])[: len(routes) - 1]
    written = [*written, {}]
    return [_Way(route, fields, _shares(plan, route)) for route, fields in zip(routes, written, strict=True)]


def _shares(plan: Plan, route: Route) -> dict[object, _Share]:
    node = plan.nodes[route.next_node]
    shares: dict[object, _Share] = {}
    for split in node.splits if isinstance(node, SplitterNode) else [Split(100.0, route.next_node)]:
        resolver = plan.nodes[split.next_node]
        assert isinstance(resolver, ResolverNode)
        target = plan.targets[resolver.target]
        key = _instances(target)
        weight = split.weight + (shares[key].weight if key in shares else 0.0)
        failover = [plan.targets[id] for id in resolver.failover]
        shares[key] = _Share(round(weight, 6), target, failover, resolver.request_timeout_s)
    return shares


def plan_findings(change: ChangedEntries, old: Plan, new: Plan) -> Iterator[Finding]:
    """Yield the findings for the routes of one service."""
    services = {old.service, *(target.service for plan in (old, new) for target in plan.targets.values())}
    entries = change.among(product(CHAIN_KINDS, services))
    entries = entries or tuple(sorted(key for key in change.keys if key[0] in CHAIN_KINDS))
    for before, after in _successive_ways(_ways(change, change.before, old), _ways(change, change.after, new)):
        matches = () if before.route.prefix_rewrite else (before.route.match, after.route.match)
        calls = calls_to(_used_by(before), Calls(matches=matches))
        yield from _way_findings(change, before, after, calls, entries)


def _used_by(way: _Way) -> Iterator[Target]:
    for share in way.shares.values():
        yield share.target
        yield from (target for target in share.failover if not target.cluster)


def _successive_ways(old: Sequence[_Way], new: Sequence[_Way]) -> Iterator[tuple[_Way, _Way]]:
    """Pair each old route with the new ones that may take its requests."""
    missed = set()  # by the requests of the current route
    for before in old:
        match = before.route.match
        for after in () if match in missed else new:
            if after.route.match in missed:
                continue
            is_certain = after.route.match == match or after is new[-1]
            overlap = Overlap.ALL if is_certain else matched(after.route.match, "", "", match)
            if overlap is not Overlap.NONE:
                yield before, after
            if overlap is Overlap.ALL:
                break
        missed.add(match)


def _way_findings(
    change: ChangedEntries,
    old: _Way,
    new: _Way,
    calls: Sequence[Calls],
    entries: tuple[EntryKey, ...],
    *,
    is_http: bool = False,
) -> Iterator[Finding]:
    destinations = _with_inherited(
        old.fields.get("Destination", {}),
        new.fields.get("Destination", {}),
        _inherited([old], of_routes=False),
        _inherited([new], of_routes=False),
    )
    routes = (
        {"Routes": way.fields | {"Destination": part}} for way, part in zip((old, new), destinations, strict=True)
    )
    texts = [item.text for item in differences(ROUTER, *routes)]
    services = {share.target.service for share in old.shares.values()}
    for key, share in new.shares.items():
        for target in _relied_on(old.shares.get(key), share):
            yield from (Finding(item, entries, target=target) for item in calls)
        if share.target.service not in services and not share.target.cluster:
            for service in sorted(services):
                texts += stricter_settings(change, service, share.target.service, is_http=is_http)
    yield from findings_of(calls, entries, texts)


def _relied_on(old: _Share | None, new: _Share) -> Iterator[Target]:
    """Yield the targets that may get calls which they did not get."""
    before = set(map(_instances, old.failover if old else ()))
    if old is None or old.weight < new.weight or not before.issubset(map(_instances, new.failover)):
        yield new.target
    if old is not None:  # a new target that is healthy does not use its failover
        yield from (target for target in new.failover if _instances(target) not in before)


def _inherited(ways: Iterable[_Way], *, of_routes: bool) -> _Timeouts:
    """Return the timeouts of the resolvers, or with ``of_routes`` those that the routes result in."""
    timeouts: _Timeouts = {"RequestTimeout": [], "IdleTimeout": []}
    for way in ways:
        request_s, idle_s = (way.route.request_timeout_s, way.route.idle_timeout_s) if of_routes else (0.0, 0.0)
        timeouts["RequestTimeout"] += (request_s or share.request_timeout_s or inf for share in way.shares.values())
        timeouts["IdleTimeout"].append(idle_s or inf)
    return timeouts


def _with_inherited(old: Fields, new: Fields, before: _Timeouts, after: _Timeouts) -> tuple[Fields, Fields]:
    """Fill in a timeout that only one side sets, with the value that makes the change look worst."""
    old = dict(old)
    new = dict(new)
    for name in before:
        if (name in old) == (name in new):
            continue
        fields, seconds = (
            (new, min(after[name], default=inf)) if name in old else (old, max(before[name], default=inf))
        )
        if seconds < NO_TIMEOUT_S:
            fields[name] = format_duration(seconds)
    return old, new


class GatewaySettings:
    """The findings for one API or ingress gateway. ``plans`` return a service's old and its new plan."""

    def __init__(
        self, change: ChangedEntries, name: str, gateway: GatewayChange, plans: Sequence[Callable[[str], Plan]]
    ) -> None:
        self._change = change
        self._name = name
        self._gateway = gateway
        self._old_plan, self._new_plan = plans
        self._old_ways = cache(lambda service: _ways(change, change.before, self._old_plan(service)))
        self._new_ways = cache(lambda service: _ways(change, change.after, self._new_plan(service)))

    def findings(self) -> Iterator[Finding]:
        """Yield them."""
        for succession in self._gateway.successions():
            yield from self._of_succession(succession)
        for restriction in self._gateway.alias_restrictions():
            yield from self._of_aliases(restriction)
        for origin in self._gateway.lost_redirects():
            entries = self._change.among((origin.gateway, origin.route))
            yield Finding(Calls(source=self._name), entries, "a RequestRedirect is removed, or gets other requests")
        yield from self._of_limits()

    def _calls(self, service: str, like: Calls) -> list[Calls]:
        """Return the calls to a backend. Redirects are not recorded, so the gateway's other calls stand for them."""
        return [like] if service in ("", ALL) else calls_to(used_targets(self._old_plan(service)), like)

    def _of_succession(self, item: Succession) -> Iterator[Finding]:
        change = self._change
        entries = change.among((item.old.gateway, item.old.route, item.new.gateway, item.new.route))
        if not entries and item.old == item.new:
            return
        entries = entries or tuple(sorted(key for key in change.keys if key[0] in _GATEWAY_KINDS))
        old_ways, new_ways = self._ways(item)
        is_traceable = bool(old_ways) and not any(way.route.prefix_rewrite for way in old_ways)
        calls = self._calls(item.old.service, Calls(source=self._name, matches=item.matches if is_traceable else ()))
        yield from findings_of(calls, entries, self._texts(item, old_ways, new_ways))
        takes_other_route = item.is_edited and len(new_ways) > 1
        if item.gains_requests or takes_other_route:
            targets = {share.target: None for way in new_ways for share in way.shares.values()}
            yield from (Finding(part, entries, target=target) for part in calls for target in targets)
        if item.old.service != item.new.service or takes_other_route:
            is_http = item.old.route[0] == HTTP_ROUTE.name
            for before, after in product(_distinct(old_ways), _distinct(new_ways)):
                yield from _way_findings(change, before, after, calls, entries, is_http=is_http)

    def _of_aliases(self, item: AliasRestriction) -> Iterator[Finding]:
        change = self._change
        if item.new.service and item.like.route[0] == HTTP_ROUTE.name:
            old = _restrictions(change, change.before, item.like)
            if not differences(HTTP_ROUTE.name, old, _restrictions(change, change.after, item.new)):
                return
        entries = change.among((item.old.gateway, item.old.route, item.new.gateway, item.new.route))
        entries = entries or tuple(sorted(key for key in change.keys if key[0] in _GATEWAY_KINDS))
        calls = Calls(source=self._name)
        if item.matches and not any(way.route.prefix_rewrite for way in self._old_ways(item.old.service)):
            calls = calls._replace(matches=item.matches, unless=item.unless)
        text = f"the rule for {item.match.label} also restricts other spellings, unless they have an exact rule"
        yield from findings_of(self._calls(item.old.service, calls), entries, [text])

    def _ways(self, item: Succession) -> tuple[list[_Way], list[_Way]]:
        if {item.old.service, item.new.service} & {"", ALL}:
            return [], []
        return self._old_ways(item.old.service), self._new_ways(item.new.service)

    def _texts(self, item: Succession, old_ways: list[_Way], new_ways: list[_Way]) -> Iterator[str]:
        change = self._change
        old = _narrowed(change, change.before, item.old)
        new = _narrowed(change, change.after, item.new)
        if old.keys() != new.keys():
            yield "its calls pass through another kind of gateway or route"
            return
        if HTTP_ROUTE.name in old:
            old_filters, new_filters = (side[HTTP_ROUTE.name]["Rules"]["Filters"] for side in (old, new))
            old_filters["TimeoutFilter"], new_filters["TimeoutFilter"] = _with_inherited(
                old_filters.get("TimeoutFilter", {}),
                new_filters.get("TimeoutFilter", {}),
                _inherited(old_ways, of_routes=True),
                _inherited(new_ways, of_routes=True),
            )
            if old_filters["JWT"] and not new_filters["JWT"] and self._forwards_claims(old_filters["JWT"]):
                yield "without a JWT, requests lose the headers of its provider's Forwarding"
        for kind in old:
            for difference in differences(kind, old[kind], new[kind]):
                yield difference._replace(path=difference.path.replace("Rules.Filters.JWT", "JWT")).text

    def _forwards_claims(self, jwt: Fields) -> bool:
        keys = ((JWT_PROVIDER.name, provider["Name"]) for provider in jwt.get("Providers", ()))
        return any("Forwarding" in self._change.fields(self._change.before, key) for key in keys)

    def _of_limits(self) -> Iterator[Finding]:
        """The limits of a service apply to all its routes."""
        change = self._change
        old_origins, new_origins = self._gateway.origins
        old = _limits(change, change.before, old_origins)
        new = _limits(change, change.after, new_origins)
        for service in sorted(old.keys() | new.keys()):
            before, after = (side.get(service, side.get(ALL)) for side in (old, new))
            if before is None or after is None or before == after:
                continue
            found = differences(API_GATEWAY.name, {"Defaults": before}, {"Defaults": after})
            origins = (item for item in (*old_origins, *new_origins) if item.service in (service, ALL))
            entries = change.among(key for item in origins for key in (item.gateway, item.route))
            texts = (item.text.removeprefix("Defaults.") for item in found)
            yield from findings_of(self._calls(service, Calls(source=self._name)), entries, texts)


def _distinct(ways: Iterable[_Way]) -> Iterable[_Way]:
    """Leave out the routes that differ from another only in their match."""
    return {repr(without(way.fields, "Match")): way for way in ways}.values()


def _backends(change: ChangedEntries, entries: Entries, origin: Origin) -> list[Fields]:
    """Return the items of ``Services`` that a forwarding was made from."""
    if origin.gateway[0] == INGRESS:
        return [change.fields(entries, origin.gateway)["Listeners"][origin.listener]["Services"][origin.rule]]
    route = change.fields(entries, origin.route)
    rule = route["Rules"][origin.rule] if origin.route[0] == HTTP_ROUTE.name else route
    return [item for item in rule.get("Services", ()) if origin.service in ("", item["Name"])]


def _narrowed(change: ChangedEntries, entries: Entries, origin: Origin) -> dict[str, Fields]:
    """Return by kind the entries that configure a forwarding, with only its listener, rule and service.

    The rule has the JWT requirement that is in effect. Limits are left out.
    """
    gateway = without(change.fields(entries, origin.gateway), "Defaults")
    listener = gateway["Listeners"][origin.listener]
    backends = [without(item, "Limits", *_LIMIT_FIELDS) for item in _backends(change, entries, origin)]
    if origin.gateway[0] == INGRESS:
        return {INGRESS: gateway | {"Listeners": listener | {"Services": backends}}}
    route = change.fields(entries, origin.route)
    if origin.route[0] == HTTP_ROUTE.name:
        rule = route["Rules"][origin.rule]
        filters = rule.get("Filters", {})
        route = route | {
            "Rules": rule | {"Services": backends, "Filters": filters | {"JWT": _jwt(listener, filters)}}
        }
    else:
        route = route | {"Services": backends}
    return {API_GATEWAY.name: gateway | {"Listeners": listener}, origin.route[0]: route}


def _restrictions(change: ChangedEntries, entries: Entries, origin: Origin) -> Fields:
    """Return an ``http-route`` with only the restrictions of a forwarding."""
    filters = _narrowed(change, entries, origin)[HTTP_ROUTE.name]["Rules"]["Filters"]
    return {"Rules": {"Filters": {name: filters[name] for name in _RESTRICTIONS if filters.get(name)}}}


def _jwt(listener: Fields, filters: Fields) -> Fields | None:
    default = None if "SkipDefaultJWT" in filters else listener.get("Default", {}).get("JWT")
    jwt: Fields | None = listener.get("Override", {}).get("JWT") or filters.get("JWT") or default
    return jwt


def _limits(change: ChangedEntries, entries: Entries, origins: Sequence[Origin]) -> dict[str, Fields]:
    """Return the limits that a gateway has for each of its services."""
    if not origins:
        return {}
    defaults = without_zeros(gateway_limits(change.fields(entries, origins[0].gateway).get("Defaults")))
    own = limits_by_service(
        (
            origin.service,
            gateway_limits(item.get("Limits") or {key: item[key] for key in item if key in _LIMIT_FIELDS}),
        )
        for origin in origins
        for item in _backends(change, entries, origin)
    )
    return {origin.service: defaults | own.get(origin.service, {}) for origin in origins if origin.service}
