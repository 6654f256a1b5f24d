# mypy: disable-error-code="explicit-override"
"""CORS at an ingress gateway. It runs before authentication, because preflight requests carry no credentials."""

from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import RequestView, ResponseHead
from proxy.message.headers import Headers
from proxy.message.local_reply import CORS_DENIED, CORS_PREFLIGHT, LocalReply
from proxy.router.router import Router

_DENIED: Final = LocalReply(403, CORS_DENIED, "the request's Origin is not in the route's CORS.AllowOrigins")


class CorsFilter(Filter):
    """Replies to preflight requests, and adds CORS headers to all responses of a route, local replies included."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        routing = self._router.routing
        if exchange.method != b"OPTIONS" or routing is None:
            return None
        origin = exchange.headers.first(b"origin")
        method = exchange.headers.first(b"access-control-request-method")
        if not origin or not method:
            return None
        actual_route = routing.request(RequestView(method, exchange.target, exchange.headers))
        if actual_route.cors is not None:
            exchange.route = actual_route  # its rule may require a method other than OPTIONS
        policy = exchange.route.cors if exchange.route is not None else None
        if policy is None:
            return None
        if not policy.allows(origin):
            return _DENIED
        exchange.set_filter_state(self, policy.preflight(exchange.headers))
        return LocalReply(204, CORS_PREFLIGHT, "CORS preflight", body=b"")

    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        policy = exchange.route.cors if exchange.route is not None else None
        if policy is not None:
            response.headers = policy.response(exchange.received.headers.first(b"origin") or b"", response.headers)
            preflight = exchange.filter_state(self)
            if isinstance(preflight, Headers):
                response.headers = response.headers.plus(preflight)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a route has a CORS policy."""
    return CorsFilter(context.router) if context.router is not None and context.routes_use_cors else None
