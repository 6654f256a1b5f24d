"""Follows one URL through the listeners and rules of the gateways, for ``lictor why URL``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from msgspec.structs import replace

from node.diagnosis.objects import FAILING, LISTENER, ObjectState, object_id
from raftstate.chain.certificate_status import certificate_covers
from raftstate.chain.gateway_routes import covers
from raftstate.chain.kinds.jwt_provider import JWT_PROVIDER
from raftstate.model.plan import Backend, GatewayRule, Match, Plan, ResolverNode, Route
from raftstate.model.route_filters import RouteFilters
from raftstate.model.wire import Wire, consul_name


class Step(Wire, frozen=True):
    """One stage of a request's path."""

    name: str
    text: str


@dataclass(frozen=True)
class Url:
    """The parts of a URL that decide its route."""

    is_tls: bool
    host: str
    port: int
    target: str


def parse_url(text: str) -> Url:
    """Parse an HTTP URL. Raises ValueError."""
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("it must begin with http:// or https://, and a host")
    is_tls, query = parts.scheme == "https", f"?{parts.query}" if parts.query else ""
    return Url(is_tls, parts.hostname.rstrip("."), parts.port or (443 if is_tls else 80), (parts.path or "/") + query)


def listeners_for(url: Url, objects: Iterable[ObjectState]) -> list[ObjectState]:
    """Return the HTTP listeners that accept a URL, those with the most specific hostname first."""
    listeners = [
        item
        for item in objects
        if item.kind == LISTENER
        and (item.details["Protocol"], item.details["Port"], item.details["TLS"]) == ("http", url.port, url.is_tls)
        and covers(item.details["Hostname"] or "*", url.host)
    ]
    return sorted(
        listeners, key=lambda item: ("*" in (item.details["Hostname"] or "*"), -len(item.details["Hostname"]))
    )


def certificate_for(url: Url, certificates: Iterable[ObjectState]) -> ObjectState | None:
    """Return the certificate that is valid for a URL's host, or else one whose hosts are not known."""
    ranked = sorted(
        certificates, key=lambda item: (url.host not in item.details.get("Hosts", ()), "Hosts" not in item.details)
    )
    valid = (
        item for item in ranked if certificate_covers(frozenset(item.details.get("Hosts", [url.host])), url.host)
    )
    return next(valid, None)


def rule_for(url: Url, method: str, plan: Plan) -> tuple[str, int, GatewayRule, Match] | None:
    """Return the route, rule number, rule and match that select a request with no extra headers."""
    # Imported late: agents do not route requests.
    from proxy.matching.conditions import DecodedRequest
    from proxy.message.head import RequestView
    from proxy.message.headers import headers_of
    from proxy.router.route_index import RouteIndex

    index = RouteIndex()
    index.update(plan.http_routes)
    headers = headers_of([(b"host", url.host.encode())])
    match = index.find(DecodedRequest(RequestView(method.encode(), url.target.encode(), headers)))
    if match is None:
        return None
    return match.route, plan.http_routes[match.route].rules.index(match.rule) + 1, match.rule, match.match


def without_header_matches(plan: Plan) -> Plan:
    """Return the plan that applies to requests which have whichever headers a rule requires."""

    def relaxed(rule: GatewayRule) -> GatewayRule:
        return replace(rule, matches=tuple(replace(match, header=()) for match in rule.matches))

    routes = {
        name: replace(route, rules=tuple(map(relaxed, route.rules))) for name, route in plan.http_routes.items()
    }
    return replace(plan, http_routes=routes)


def broken_provider(rule: GatewayRule, plan: Plan, states: Mapping[str, ObjectState]) -> ObjectState | None:
    """Return a JWT provider that a rule requires, if none of the rule's providers can verify a token."""
    requirement = plan.jwt if rule.listener_jwt else rule.action.jwt
    providers = [
        states.get(object_id(JWT_PROVIDER.name, ref.name)) for ref in (requirement.providers if requirement else ())
    ]
    return (
        providers[0] if providers and all(item is not None and item.state == FAILING for item in providers) else None
    )


def forwarded_target(url: Url, rule: GatewayRule, match: Match, backend: Backend) -> str | None:
    """Return the path and query that a backend receives; None if the path would escape a rewrite's new prefix."""
    # Imported late: agents do not route requests.
    from proxy.http.errors import BadRequest
    from proxy.http.rewrite import rewrite_target
    from proxy.router.route import Destination, HeaderEdits, PlanRoute

    route = PlanRoute(Destination((), ResolverNode(""), "", backend.service, ""), HeaderEdits())
    route.add_gateway_rule(replace(rule.action, match=match), rule.filters, backend)
    try:
        return rewrite_target(url.target.encode(), route.rewrites).decode(errors="replace")
    except BadRequest:
        return None


def filters_of(rule: GatewayRule, plan: Plan) -> list[str]:
    """Return the names of the settings that a rule applies to its requests."""
    default_route = Route(Match(), "")
    fields = [name for name in Route.__struct_fields__ if name not in ("match", "next_node", "jwt")]
    set_fields = [name for name in fields if getattr(rule.action, name) != getattr(default_route, name)]
    set_fields += [
        name for name in RouteFilters.__struct_fields__ if any(getattr(filters, name) for filters in rule.all_filters)
    ]
    names = [consul_name(name.removesuffix("_s")) for name in dict.fromkeys(set_fields)]
    return (["JWT"] if (plan.jwt if rule.listener_jwt else rule.action.jwt) else []) + names
