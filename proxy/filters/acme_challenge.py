# mypy: disable-error-code="explicit-override"
"""Responds to ACME HTTP-01 challenges (RFC 8555, section 8.3) before any route applies."""

from collections.abc import Mapping
from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.headers import headers_of
from proxy.message.local_reply import ACME_CHALLENGE, LocalReply

_TEXT: Final = headers_of([(b"content-type", b"text/plain")])


class AcmeChallengeFilter(Filter):
    """Serves the key authorizations of pending challenges."""

    def __init__(self, challenges: Mapping[bytes, str]) -> None:
        self._replies = {
            path: LocalReply(200, ACME_CHALLENGE, "", _TEXT, response.encode())
            for path, response in challenges.items()
        }

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        return self._replies.get(exchange.target)


def build(context: FilterContext) -> Filter | None:
    """Return the filter while a gateway has pending challenges."""
    ingress = context.ingress
    return AcmeChallengeFilter(ingress.acme_challenges) if ingress is not None and ingress.acme_challenges else None
