# mypy: disable-error-code="explicit-override"
"""Applies rate limits (:mod:`proxy.limits.rate_limiter`) to each request."""

from time import monotonic

from proxy.authz.gateways import TrustedGateways
from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.limits.fair_shares import client_of
from proxy.limits.rate_limiter import RequestLimiter
from proxy.message.local_reply import LocalReply


class RateLimitFilter(Filter):
    """Rejects requests that exceed a limit with a 429."""

    def __init__(self, context: FilterContext, limiter: RequestLimiter) -> None:
        self._limiter = limiter
        self._gateways = TrustedGateways(context.trust)
        self._on_rejected = context.on_rejected

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        caller = exchange.client.identity
        address = exchange.client_address or self._gateways.client_address(caller, exchange.headers)
        reply = self._limiter.check(exchange.request(), caller.source, monotonic(), client_of(address))
        if reply is not None and self._on_rejected is not None:
            self._on_rejected(exchange, reply)
        return reply


def build(context: FilterContext) -> Filter | None:
    """Return the filter if rate limits are configured."""
    return RateLimitFilter(context, context.limiter) if context.limiter is not None else None
