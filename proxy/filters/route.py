"""Selects the request's route. The later filters and the router follow its settings."""

from __future__ import annotations

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.router.router import Router


class RouteFilter(Filter):
    """Matches the request against the router's current routes."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def on_request(self, exchange: Exchange) -> None:
        routing = self._router.routing
        if routing is not None:
            exchange.route = routing.request(exchange)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    return RouteFilter(context.router) if context.router is not None and context.has_routes else None
