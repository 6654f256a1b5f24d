# mypy: disable-error-code="explicit-override"
"""Limits each ingress client to a fair share of the requests in flight at a listener."""

from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.limits.fair_shares import FairShares, client_of
from proxy.message.local_reply import CLIENT_CONCURRENCY, ENVOY_OVERLOADED, LocalReply

_TOO_MANY: Final = LocalReply(429, CLIENT_CONCURRENCY, "too many of your requests are in flight", ENVOY_OVERLOADED)


class ClientConcurrencyFilter(Filter):
    """Counts a request against its client until the request, or its upgraded connection, ends."""

    def __init__(self, shares: FairShares) -> None:
        self._shares = shares

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        client = client_of(exchange.client_address)
        if not self._shares.acquire(client):
            return _TOO_MANY
        exchange.counted_client = client
        return None

    def on_close(self, exchange: Exchange) -> None:
        if exchange.counted_client is not None:
            self._shares.release(exchange.counted_client)


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return ClientConcurrencyFilter(context.ingress.client_requests) if context.ingress is not None else None
