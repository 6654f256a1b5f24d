# mypy: disable-error-code="explicit-override"
"""Removes the headers that carry JWT claims from requests, so that no caller can forge them.

A gateway may send the claim headers that it sets itself, because it strips them from its clients' requests. A
peer's service is never such a gateway, whatever its name.
"""

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.headers import HeaderNames, folded


class ClaimHeadersFilter(Filter):
    """Removes the claim headers that the caller is not trusted to send."""

    def __init__(self, names: frozenset[bytes], gateways: dict[str, frozenset[bytes]]) -> None:
        """``gateways``: the claim headers that each gateway sets, keyed by the gateway's name in lower case."""
        self._from_others = HeaderNames(names)
        self._from_gateways = {gateway: HeaderNames(names - own) for gateway, own in gateways.items()}

    def on_request(self, exchange: Exchange) -> None:
        names = self._from_others
        if self._from_gateways and not exchange.client.identity.peer:
            names = self._from_gateways.get(exchange.client.identity.service.lower(), names)
        exchange.headers = exchange.headers.without(names)

    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        return not self._from_others.includes(name)


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a JWT provider that protects the destination forwards claims."""
    if not context.claim_headers:
        return None
    gateways = {
        gateway.name.lower(): frozenset([folded(name.encode()) for name in gateway.claim_headers])
        for gateway in (context.trust.gateways if context.trust is not None else ())
    }
    return ClaimHeadersFilter(context.claim_headers, gateways)
