# mypy: disable-error-code="explicit-override"
"""Replies with a 404 to ingress requests that match no route with a destination."""

import time
from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.local_reply import NO_ROUTE, LocalReply
from proxy.router.route_history import RouteHistory

_NOT_FOUND: Final = LocalReply(404, NO_ROUTE, "no route with a service matches the request")


class NoRouteFilter(Filter):
    """Ends requests whose route has no destination."""

    def __init__(self, history: RouteHistory | None) -> None:
        self._history = history

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        if exchange.route is None or exchange.route.service:
            return None
        former_route = self._history.former_route(exchange, time.monotonic()) if self._history is not None else ""
        if not former_route:
            return _NOT_FOUND
        reply = LocalReply(404, NO_ROUTE, _NOT_FOUND.message)
        reply.entry = ("http-route", former_route)
        return reply


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return NoRouteFilter(context.ingress.route_history) if context.ingress is not None else None
