# mypy: disable-error-code="explicit-override"
"""Selects the request's route. The later filters and the router follow its settings.

Apps interpret some paths in different ways. A gateway forwards a path unchanged if every interpretation selects the
same rule and stays inside that rule's prefix. Any other path is normalized, or rejected if it has no single
normalized form.
"""

import logging
from typing import Final

from proxy.authz.request import AMBIGUITY_ADVICE, AmbiguousPath, normalize_path, plain_path_length
from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.limits.rate_limiter import RequestLimiter
from proxy.logs.limited_log import LimitedLog
from proxy.matching.method_override import overriding_methods
from proxy.message.local_reply import BAD_REQUEST, METHOD_OVERRIDE_DENIED, LocalReply
from proxy.router.route import LABEL_CHARS_MAX, PlanRoute
from proxy.router.router import Router
from proxy.router.routes import Routing
from raftstate.model.proxy.aliases import GATEWAY_EXCEPTION

log = logging.getLogger("lictor.proxy.http")

_AMBIGUOUS_ROUTE: Final = LocalReply(
    400,
    BAD_REQUEST,
    "the request could also match a route with another JWT requirement or other access rules: send it without "
    "path parameters, unnecessary percent-encoding, or repeated headers and query parameters",
)
_CONFLICT: Final = LocalReply(
    400,
    BAD_REQUEST,
    "the path is another spelling of a route's path, and the two routes have conflicting access rules: spell it as "
    "the route does, or give it an exact match",
)
_SKIPS_RULE: Final = LocalReply(
    400,
    BAD_REQUEST,
    "the rewritten path belongs to another route or rate limit: send exactly one slash after the route's prefix, "
    "and no dot segments, path parameters or unnecessary percent-encoding",
)
_OVERRIDE: Final = LocalReply(
    403, METHOD_OVERRIDE_DENIED, "the route does not allow the method that the request's method-override header names"
)
_HEAD_AS_GET: Final = LocalReply(
    403,
    METHOD_OVERRIDE_DENIED,
    "the rule for GET has access restrictions that the rule for HEAD lacks: add a match for HEAD to the rule for GET",
)


class RouteFilter(Filter):
    """Matches the request against the router's current routes."""

    def __init__(self, router: Router, *, normalizes: bool, limiter: RequestLimiter | None = None) -> None:
        self._router = router
        self._limiter = limiter
        self._normalizes = normalizes
        self._log = LimitedLog(log)

    def on_local_reply(self, exchange: Exchange, reply: LocalReply) -> LocalReply:
        route = exchange.route
        if isinstance(route, PlanRoute) and route.alias_of and reply.status < 429:
            path = exchange.target.partition(b"?")[0][:LABEL_CHARS_MAX].decode("ascii", "replace")
            text = (
                f"refused {exchange.method_name} {path} with {reply.status}, as another spelling of {route.alias_of}"
            )
            self._log.warning(route.alias_of, f"{text}: {GATEWAY_EXCEPTION}")
        return reply

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        routing = self._router.routing
        if routing is None:
            return None
        if self._normalizes and not plain_path_length(exchange.target.decode("latin-1")):
            problem = _normalize_if_needed(routing, exchange)
            if problem:
                return LocalReply(400, BAD_REQUEST, f"{problem}, {AMBIGUITY_ADVICE}")
        route = routing.request(exchange, exchange.client_address)
        exchange.route = route
        if routing.restricts_access and routing.matches_headers_or_query:
            exchange.keep_trailers = False
        if route.has_conflict:
            return _CONFLICT
        restricts = routing.restricts_access or routing.restricts_aliases
        if restricts and route.service and routing.bypasses_restriction(exchange, route):
            return _AMBIGUOUS_ROUTE
        if route.rewrites and routing.rewrite_skips_rule(exchange, route, self._limiter):
            return _SKIPS_RULE
        if routing.by_method and route.service and not routing.allows_overrides(exchange, route):
            return _OVERRIDE if overriding_methods(exchange.method_name, exchange.headers) else _HEAD_AS_GET
        return None


def _normalize_if_needed(routing: Routing, exchange: Exchange) -> str:
    """Normalize the path if it is ambiguous. Return an error message if that is not possible."""
    path, mark, query = exchange.target.decode("latin-1").partition("?")
    if path == "*":
        return ""
    try:
        normalized_path = normalize_path(path)[1]
    except AmbiguousPath as error:
        return "" if routing.selects_one_rule(exchange) else str(error)
    if normalized_path != path and not routing.selects_one_rule(exchange):
        exchange.target = (normalized_path + mark + query).encode("latin-1")
    return ""


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    if context.router is None or not context.has_routes:
        return None
    normalizes = context.ingress is not None and not context.normalization.disabled
    return RouteFilter(context.router, normalizes=normalizes, limiter=context.limiter)
