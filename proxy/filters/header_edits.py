# mypy: disable-error-code="explicit-override"
"""Adds, sets and removes the request and response headers that the route specifies."""

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import ResponseHead


class HeaderEditsFilter(Filter):
    """Applies the route's header edits. Response edits also apply to local replies."""

    def on_request(self, exchange: Exchange) -> None:
        if exchange.route is not None:
            for edit in exchange.route.request_edits:
                exchange.headers = edit.apply(exchange.headers)

    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        if exchange.route is not None:
            for edit in exchange.route.request_edits:
                if edit.removes(name):
                    return False
        return True

    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        if exchange.route is not None:
            for edit in exchange.route.response_edits:
                response.headers = edit.apply(response.headers)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    return HeaderEditsFilter() if context.has_routes else None
