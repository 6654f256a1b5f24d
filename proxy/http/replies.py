"""Local replies: responses that the proxy makes itself."""

from __future__ import annotations

import json
from collections.abc import Iterable
from http import HTTPStatus
from typing import Any, Final

from proxy.authz.jwt import NEEDS_ONE
from proxy.http.date import date_line
from raftstate.model.identity import Identity, SpiffeId

FOR_OUTSIDERS: Final = {
    403: "this request is not allowed",
    404: "there is nothing here",
    429: "too many requests",
    502: "the service gave no usable answer",
    503: "the service is not available",
    504: "the service did not answer in time",
}
"""What people outside of the mesh are told in place of a reason, which would name services."""


def local_reply(
    status: int,
    error: str,
    *,
    head_only: bool = False,
    close: bool = False,
    http10: bool = False,
    limited: bool = False,
    retry_after_s: int = 0,
) -> bytes:
    """Return a whole response with the body ``{"error": …}``.

    ``limited``: the reply is due to one of our limits, which the client learns from Envoy's header for that. With a
    redirecting status, ``error`` is the URL that it leads to; with 200 it is the body.
    """
    body = error.encode() if status == 200 else json.dumps({"error": error}).encode() + b"\n"
    lines = [
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}".encode(),
        date_line()[:-2],
        b"content-type: text/plain" if status == 200 else b"content-type: application/json",
        b"content-length: %d" % len(body),
    ]
    if 300 <= status < 400:
        lines.append(b"location: " + error.encode("latin-1"))
    if status == 405:
        lines.append(b"allow: GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")
    if limited:
        lines.append(b"x-envoy-overloaded: true")
    if retry_after_s:
        lines.append(b"retry-after: %d" % retry_after_s)
    if status == 401:
        lines.append(b"www-authenticate: " + challenge(error))
    if close:
        lines.append(b"connection: close")
    elif http10:
        lines.append(b"connection: keep-alive")
    lines += (b"", b"" if head_only else body)
    return b"\r\n".join(lines)


def challenge(error: str) -> bytes:
    """Return the ``WWW-Authenticate`` of a refusal for want of a valid token (RFC 6750, section 3)."""
    if error.startswith(NEEDS_ONE):
        return b"Bearer"
    text = "".join(character if " " <= character <= "~" and character not in '"\\' else "'" for character in error)
    return b'Bearer error="invalid_token", error_description="%b"' % text.encode()


def denial(service: str, source: Identity) -> tuple[int, str]:
    """Return status and text for a request that is not allowed. They name both sides, and nothing of the rule.

    Who has no identity asks for a path that is not exposed, and may not learn whether there is one.
    """
    if not source.service:
        return 404, f"{service!r} exposes no such path: without mutual TLS it answers for exposed ones alone"
    return 403, f"destination {service!r} denies this request of source {source.service!r}"


def told(status: int, error: str, fields: Iterable[Any]) -> str:
    """Return the text of a reply to a request with these fields. One that a proxy made for somebody else, as gateways
    do, gets a text that names no service."""
    for field in fields:
        if field[0] == b"x-forwarded-for":
            return FOR_OUTSIDERS.get(status, error)
    return error


def client_cert_header(peer: Identity, own_uri: str, certificate_sha256: str = "") -> bytes:
    """Return the value of ``x-forwarded-client-cert``, in Envoy's form, for a verified peer.

    ``certificate_sha256``: hex digest of the peer's certificate in DER; if empty, ``Hash`` is left out.
    """
    parts = []
    if own_uri:
        parts.append(f"By={own_uri}")
    if certificate_sha256:
        parts.append(f"Hash={certificate_sha256}")
    uri = SpiffeId(trust_domain=peer.trust_domain, datacenter=peer.datacenter or "dc1", service=peer.service).uri()
    parts.append(f"URI={uri}")
    return ";".join(parts).encode()
