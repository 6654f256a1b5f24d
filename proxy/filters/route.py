"""Selects the request's route. The later filters and the router follow its settings."""

from __future__ import annotations

from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.local_reply import BAD_REQUEST, LocalReply
from proxy.router.router import Router

_AMBIGUOUS: Final = LocalReply(
    400,
    BAD_REQUEST,
    "the request can be read as one for a route with another JWT requirement: send it without path parameters, "
    "needless escapes, or repeated headers and query parameters",
)


class RouteFilter(Filter):
    """Matches the request against the router's current routes."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        routing = self._router.routing
        if routing is not None:
            route = routing.request(exchange)
            exchange.route = route
            if routing.asks_tokens and route.service and routing.evades_jwt(exchange, route):
                return _AMBIGUOUS
        return None


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    return RouteFilter(context.router) if context.router is not None and context.has_routes else None
