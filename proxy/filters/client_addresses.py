"""Rejects ingress clients by their IP address, according to the lists of the listener and of the route."""

from functools import cache
from typing import Final, override

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.local_reply import ADDRESS_DENIED, LocalReply
from proxy.net.address_lists import AddressLists
from raftstate.model.proxy.gateway_filters import ClientAddresses

_DENIED: Final = LocalReply(403, ADDRESS_DENIED, "requests from this client address are not allowed")


class ClientAddressesFilter(Filter):
    """Requires that both the listener and the route admit the client."""

    def __init__(self, context: FilterContext) -> None:
        self._listener_lists = context.client_addresses
        self._compiled = cache(AddressLists)

    @override
    def on_request(self, exchange: Exchange) -> LocalReply | None:
        route_lists = exchange.route.client_addresses if exchange.route is not None else None
        for lists in (self._listener_lists, route_lists):
            if lists is not None and not self._compiled(lists).admits(exchange.client_address):
                return _DENIED
        return None


def build(context: FilterContext) -> Filter | None:
    """Return the filter if the listener or one of its routes has address lists."""
    in_routes = any(isinstance(item, ClientAddresses) for item in context.route_filters)
    return ClientAddressesFilter(context) if in_routes or context.client_addresses is not None else None
