"""Sanitizes requests from outside the mesh, and tells the app who the client is.

Apps may trust what a gateway says about a client, so such headers are removed from what the client sent. Host and
path are normalized before anything is matched, so that route, intention and app all read the same request.

Sources: RFC 9110 (7.2 Host, 7.4 and 15.5.20 misdirected requests), RFC 9113 (9.1.2).
"""

from __future__ import annotations

import re
from typing import Final

from proxy.authz.request import AmbiguousPath, normal_path, plain_path_length
from proxy.filters.context import FilterContext
from proxy.http.errors import BadRequest
from proxy.http.exchange import Exchange
from proxy.http.h1.head import protocols
from proxy.http.pipeline import Filter
from proxy.message.headers import HeaderNames, headers_of
from proxy.message.local_reply import LocalReply
from proxy.router.ingress_client import IngressClient

_HOST: Final = re.compile(rb"(?:[A-Za-z0-9_](?:[A-Za-z0-9._-]*)|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?")
FORWARDING_HEADERS: Final = HeaderNames(
    (
        b"forwarded", b"x-real-ip", b"x-client-ip", b"x-cluster-client-ip", b"true-client-ip", b"cf-connecting-ip",
        b"fastly-client-ip", b"x-original-url", b"x-original-uri", b"x-original-host", b"x-original-method",
        b"x-rewrite-url", b"x-http-method-override", b"remote-user", b"client-cert", b"client-cert-chain", b"proxy",
    ),
    prefixes=(
        b"x-forwarded-", b"x-envoy-", b"x-lictor-", b"x-remote-", b"x-auth-request-", b"x-webauth-",
        b"x-authenticated-", b"x-ssl-", b"ssl-client-", b"x-client-cert",
    ),
)  # fmt: skip
"""Headers that apps may take for a proxy's statement about the client or the request."""


def normalized_target(target: bytes) -> bytes:
    """Return a request target with its path normalized. Raises :class:`BadRequest`."""
    if target == b"*" or plain_path_length(target.decode("latin-1")):
        return target
    path, mark, query = target.partition(b"?")
    try:
        normal = normal_path(path.decode("latin-1"))[1].encode("latin-1")
    except AmbiguousPath as error:
        raise BadRequest(400, str(error)) from None
    return normal + mark + query


def normalized_host(host: bytes) -> bytes:
    """Return a ``Host`` without a trailing dot (RFC 3986, section 3.2.2). Raises :class:`BadRequest`."""
    if not _HOST.fullmatch(host):
        raise BadRequest(400, "the request's host is malformed")
    if host.startswith(b"["):
        return host
    name, colon, port = host.partition(b":")
    return name.rstrip(b".") + colon + port


class ForwardedHeadersFilter(Filter):
    """Normalizes the request, and replaces its forwarding headers with the gateway's own."""

    def on_request(self, exchange: Exchange) -> LocalReply | None:
        client, received = exchange.client, exchange.received
        assert isinstance(client, IngressClient)
        address, scheme = client.origin_of(received.headers)
        exchange.client_address, exchange.scheme = address, scheme
        try:
            if (received.authority, address, scheme) != client.forwarded_for:
                _describe(client, received.authority, address, scheme)
            if exchange.method == b"CONNECT":
                raise BadRequest(405, "CONNECT is not supported here")
            exchange.target = normalized_target(exchange.target)
        except BadRequest as error:
            return error.reply()
        headers = exchange.headers.without(FORWARDING_HEADERS)
        if client.host != received.authority:
            headers = headers.with_host(client.host)
        exchange.headers = headers.plus(client.forwarding_headers)
        if exchange.upgrade and protocols(exchange.upgrade) != [b"websocket"]:
            exchange.upgrade = b""
        return None


def _describe(client: IngressClient, authority: bytes, address: str, scheme: bytes) -> None:
    """Check the host and make the forwarding headers, which the client's next requests are likely to share."""
    host = normalized_host(authority)
    if not client.serves(host):
        raise BadRequest(421, "this connection was made for another host")
    fields = [(b"x-forwarded-for", address.encode()), (b"x-forwarded-proto", scheme), *client.certificate_fields]
    client.forwarding_headers = headers_of([*fields, (b"x-forwarded-host", host)])
    client.host, client.forwarded_for = host, (authority, address, scheme)


def build(context: FilterContext) -> Filter | None:
    """Return the filter at an ingress gateway."""
    return ForwardedHeadersFilter() if context.ingress is not None else None
