"""Tells the app who is calling, in Envoy's ``X-Forwarded-Client-Cert`` header.

The codecs strip any such header that the caller sends.
"""

from __future__ import annotations

from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import CLIENT_CERT
from proxy.message.headers import NO_HEADERS, headers_of
from proxy.router.app_client import AppClient
from raftstate.model.values.identity import Identity, SpiffeId


def spiffe_uri(peer: Identity) -> str:
    """Return a verified peer's SPIFFE ID."""
    return SpiffeId(trust_domain=peer.trust_domain, datacenter=peer.datacenter or "dc1", service=peer.service).uri()


def client_cert_header(peer: Identity, own_uri: str, certificate_sha256: str = "") -> bytes:
    """Return the header's value for a verified peer. ``By`` and ``Hash`` are omitted if they are empty."""
    parts = []
    if own_uri:
        parts.append(f"By={own_uri}")
    if certificate_sha256:
        parts.append(f"Hash={certificate_sha256}")
    parts.append(f"URI={spiffe_uri(peer)}")
    return ";".join(parts).encode()


class ClientCertFilter(Filter):
    """Adds the header, which is built once for each connection."""

    def __init__(self, own_uri: str) -> None:
        self._own_uri = own_uri

    def on_request(self, exchange: Exchange) -> None:
        client = exchange.client
        assert isinstance(client, AppClient)
        if client.identity_headers is NO_HEADERS:
            value = client_cert_header(client.identity, self._own_uri, client.certificate_sha256)
            client.identity_headers = headers_of([(CLIENT_CERT, value)])
        exchange.headers = exchange.headers.plus(client.identity_headers)


def build(context: FilterContext) -> Filter | None:
    """Return the filter for inbound requests to the local app."""
    me = context.me
    if not context.identifies_caller or me is None:
        return None
    return ClientCertFilter(
        SpiffeId(trust_domain=me.trust_domain, datacenter=me.datacenter, service=me.service).uri()
    )
