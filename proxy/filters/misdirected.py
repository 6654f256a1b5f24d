# mypy: disable-error-code="explicit-override"
"""Replies with a 421 to requests whose ``Host`` belongs to another listener on the same port.

A TLS connection belongs to the listener that its SNI selected, and has passed only that listener's client validation.
Clients retry a 421 on a new connection (RFC 9110, section 15.5.20).
"""

from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.matching.hostnames import Hostnames
from proxy.message.local_reply import BAD_REQUEST, LocalReply

_MISDIRECTED: Final = LocalReply(
    421, BAD_REQUEST, "this connection was made for another host: connect again, with this host as the TLS SNI"
)


class MisdirectedFilter(Filter):
    """Keeps a listener from serving hosts that belong to other listeners on its port."""

    def __init__(self, own: str, hostnames: Hostnames) -> None:
        self._own = own
        self._hostnames = hostnames

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        hostname = self._hostnames.match_authority(exchange.received.authority)
        return None if hostname is None or hostname == self._own else _MISDIRECTED


def build(context: FilterContext) -> Filter | None:
    """Return the filter at a listener that shares its port."""
    ingress = context.ingress
    if ingress is None or ingress.port_hostnames is None:
        return None
    return MisdirectedFilter(ingress.hostname, ingress.port_hostnames)
