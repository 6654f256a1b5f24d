# mypy: disable-error-code="explicit-override"
"""Keeps the names of services and instances out of the local replies that ingress clients get."""

import logging
from typing import Final

from proxy.authz.gateways import TrustedGateways
from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.logs.limited_log import BurstLog
from proxy.message.local_reply import CIRCUIT_BREAKER, INJECTED_FAULT, LocalReply

log = logging.getLogger("lictor.proxy.http")

_MESSAGES: Final = {
    403: "this request is not allowed",
    404: "not found",
    429: "too many requests",
    502: "the service sent no valid response",
    503: "the service is not available",
    504: "the service did not respond in time",
}


def _concealed(reply: LocalReply) -> LocalReply:
    if reply.reason is CIRCUIT_BREAKER:
        return reply.with_message("too many requests are in flight")
    if reply.reason is INJECTED_FAULT:
        return reply.with_message(_MESSAGES.get(reply.status, "an injected fault"))
    if reply.reason.public or reply.status not in _MESSAGES:
        return reply
    return reply.with_message(_MESSAGES[reply.status])


class ConcealAtGateway(Filter):
    """Conceals error details at an ingress gateway. The cause of a 503 is logged instead."""

    def __init__(self) -> None:
        self._log = BurstLog(log)

    def on_local_reply(self, exchange: Exchange, reply: LocalReply) -> LocalReply:
        if reply.status == 503 and not reply.reason.public and reply.reason is not CIRCUIT_BREAKER:
            self._log.warning(f"an ingress request got a 503: {reply.message}")
        return _concealed(reply)


class ConcealBehindGateway(Filter):
    """Conceals error details at the destination, for requests that a gateway has forwarded."""

    def __init__(self, gateways: TrustedGateways) -> None:
        self._gateways = gateways

    def on_local_reply(self, exchange: Exchange, reply: LocalReply) -> LocalReply:
        forwarded = self._gateways.client_address(exchange.client.identity, exchange.received.headers)
        return _concealed(reply) if forwarded else reply


def build(context: FilterContext) -> Filter | None:
    """Return the filter wherever an ingress client can receive a local reply."""
    if context.ingress is not None:
        return ConcealAtGateway()
    return ConcealBehindGateway(TrustedGateways(context.trust)) if context.router is None else None
