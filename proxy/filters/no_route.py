"""Replies with a 404 to ingress requests that match no route with a destination."""

from __future__ import annotations

from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.local_reply import NO_ROUTE, LocalReply

_NOT_FOUND: Final = LocalReply(404, NO_ROUTE, "no route with a service matches the request")


class NoRouteFilter(Filter):
    """Ends requests whose route has no destination."""

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        return _NOT_FOUND if exchange.route is not None and not exchange.route.service else None


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return NoRouteFilter() if context.ingress is not None else None
