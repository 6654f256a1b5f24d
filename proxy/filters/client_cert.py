# mypy: disable-error-code="explicit-override"
"""Tells the app who is calling, in Envoy's ``X-Forwarded-Client-Cert`` header.

The codecs strip any such header that the caller sends.
"""

from proxy.authz.client_cert import client_cert_header
from proxy.filters.context import FilterContext
from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import CLIENT_CERT
from proxy.message.headers import NO_HEADERS, Headers, headers_of
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.values.identity import SpiffeId


def headers_for(client: Client, own_uri: str) -> Headers:
    """Return the header for a caller from the mesh. It is built once for each connection."""
    if client.identity_headers is NO_HEADERS:
        value = client_cert_header(client.identity, own_uri, client.certificate_sha256)
        client.identity_headers = headers_of([(CLIENT_CERT, value)])
    return client.identity_headers


def own_uri_of(me: SidecarSelf | None) -> str:
    """Return this proxy's SPIFFE ID; empty if it is not known yet."""
    if me is None:
        return ""
    return SpiffeId(trust_domain=me.trust_domain, datacenter=me.datacenter, service=me.service).uri()


class ClientCertFilter(Filter):
    """Adds the header."""

    def __init__(self, own_uri: str) -> None:
        self._own_uri = own_uri

    def on_request(self, exchange: Exchange) -> None:
        exchange.headers = exchange.headers.plus(headers_for(exchange.client, self._own_uri))


def build(context: FilterContext) -> Filter | None:
    """Return the filter for inbound requests to the local app."""
    if not context.identifies_caller or context.me is None:
        return None
    return ClientCertFilter(own_uri_of(context.me))
