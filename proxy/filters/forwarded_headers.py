# mypy: disable-error-code="explicit-override"
"""Sanitizes requests from outside the mesh, and tells the app who the client is.

Apps may trust a gateway's forwarding headers, so any that the client sent are removed, unless the client is a trusted
proxy. The host is normalized before anything is matched, so that the router and the app see the same host.

Sources: RFC 9110 (7.2 Host, 7.4 and 15.5.20 misdirected requests), RFC 9113 (9.1.2).
"""

import re
from typing import Final

from proxy.filters.context import FilterContext
from proxy.http.errors import BadRequest
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.matching.method_override import OVERRIDE_NAMES
from proxy.message.headers import HeaderNames, Headers, folded, headers_of
from proxy.message.local_reply import LocalReply
from proxy.router.ingress_client import IngressClient

_HOST: Final = re.compile(rb"(?:[A-Za-z0-9_](?:[A-Za-z0-9._-]*)|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?")
FORWARDING_HEADERS: Final = HeaderNames(
    (
        b"forwarded", b"x-real-ip", b"x-client-ip", b"x-cluster-client-ip", b"true-client-ip", b"cf-connecting-ip",
        b"fastly-client-ip", b"x-original-url", b"x-original-uri", b"x-original-host", b"x-original-method",
        b"x-original-forwarded-for", b"x-rewrite-url", b"x-replaced-path", b"remote-user", b"client-cert",
        b"client-cert-chain", b"proxy",
    ),
    prefixes=(
        b"x-forwarded-", b"x-envoy-", b"x-lictor-", b"x-remote-", b"x-auth-request-", b"x-webauth-",
        b"x-authenticated-", b"x-ssl-", b"ssl-client-", b"x-client-cert",
    ),
)  # fmt: skip
"""Headers that apps may trust as information from a proxy about the client or the request."""
_FROM_PROXY: Final = HeaderNames((b"forwarded", b"x-real-ip"), prefixes=(b"x-forwarded-", b"x-auth-request-"))
_NEVER_FROM_PROXY: Final = HeaderNames(
    (b"x-forwarded-for", b"x-forwarded-proto"), prefixes=(b"x-forwarded-client-cert", b"x-forwarded-tls-client-cert")
)
"""The gateway itself reports the client's address, scheme and certificate."""


def normalized_host(host: bytes) -> bytes:
    """Return a ``Host`` without a trailing dot (RFC 3986, section 3.2.2). Raises :class:`BadRequest`."""
    if not _HOST.fullmatch(host):
        raise BadRequest(400, "the request's host is malformed")
    if host.startswith(b"["):
        return host
    name, colon, port = host.partition(b":")
    return name.rstrip(b".") + colon + port


def public_host(exchange: Exchange) -> bytes:
    """Return the host that the client asked for, which a trusted proxy may report. The filter must have run.

    Of several values, the last is the trusted proxy's own. An invalid one is ignored.
    """
    forwarded = b",".join(exchange.headers.values(b"x-forwarded-host")).rpartition(b",")[2].strip()
    return normalized_host(forwarded) if _HOST.fullmatch(forwarded) else exchange.headers.first(b"host") or b""


class ForwardedHeadersFilter(Filter):
    """Normalizes the request, and replaces its forwarding headers with the gateway's own."""

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        client, received = exchange.client, exchange.received
        assert isinstance(client, IngressClient)
        address, scheme = client.origin_of(received.headers)
        exchange.client_address, exchange.scheme = address, scheme
        try:
            if (received.authority, address, scheme) != client.forwarded_for:
                _build_forwarding_headers(client, received.authority, address, scheme)
            if exchange.method == b"CONNECT":
                raise BadRequest(405, "CONNECT is not supported here")
        except BadRequest as error:
            return error.reply()
        headers = exchange.headers.without(FORWARDING_HEADERS)
        added_headers = (
            _with_trusted_headers(client, exchange.headers) if client.is_trusted_proxy else client.forwarding_headers
        )
        if client.host != received.authority:
            headers = headers.with_host(client.host)
        exchange.headers = headers.plus(added_headers)
        return None

    def allows_trailer(self, exchange: Exchange, name: bytes) -> bool:
        return not FORWARDING_HEADERS.includes(name) and not OVERRIDE_NAMES.includes(name)


def _with_trusted_headers(client: IngressClient, received: Headers) -> Headers:
    """Return the gateway's forwarding headers, followed by those that it accepts from a trusted proxy.

    Names with ``_`` or ``.`` are omitted: a proxy that overwrites a header may still forward that variant.
    """
    forwarded = [
        (name, value)
        for name, value in received.fields()
        if _FROM_PROXY.includes(name) and not _NEVER_FROM_PROXY.includes(name) and folded(name) == name
    ]
    if not forwarded:
        return client.forwarding_headers
    own = client.forwarding_headers.without(HeaderNames([name for name, _ in forwarded]))
    return own.plus(headers_of(forwarded))


def _build_forwarding_headers(client: IngressClient, authority: bytes, address: str, scheme: bytes) -> None:
    """Validate the host, build the forwarding headers, and cache them for the client's next requests."""
    host = normalized_host(authority)
    if not client.serves(host):
        raise BadRequest(421, "this connection was made for another host")
    fields = [(b"x-forwarded-for", address.encode()), (b"x-forwarded-proto", scheme), *client.certificate_fields]
    client.forwarding_headers = headers_of([*fields, (b"x-forwarded-host", host)])
    client.host, client.forwarded_for = host, (authority, address, scheme)


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return ForwardedHeadersFilter() if context.ingress is not None else None
