# mypy: disable-error-code="explicit-override"
"""Session affinity: hashes the request for a hashing load balancer, and sets the affinity cookie."""

import random

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import ResponseHead
from proxy.message.headers import Headers, headers_of
from proxy.router.request_hash import hash_request
from proxy.router.route import PlanRoute


class SessionAffinityFilter(Filter):
    """Applies the hash policies of the route's destination."""

    def on_request(self, exchange: Exchange) -> None:
        route = exchange.route
        if not isinstance(route, PlanRoute) or not route.destination.hash_policies:
            return
        address = exchange.client_address or exchange.client.address
        exchange.hash, cookies = hash_request(route.destination.hash_policies, exchange, address, random.random)
        if cookies:
            exchange.set_filter_state(self, headers_of([(b"Set-Cookie", cookie.encode()) for cookie in cookies]))

    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        cookies = exchange.filter_state(self)
        if isinstance(cookies, Headers):
            response.headers = response.headers.plus(cookies)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the upstream has routes."""
    return SessionAffinityFilter() if context.has_routes else None
