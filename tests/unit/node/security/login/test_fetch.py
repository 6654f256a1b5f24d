"""Fetching from an identity provider: one JSON object, with size and time limits."""

import asyncio

import pytest
from aiohttp import web
from yarl import URL

from node.errors import Refused
from node.security.login.fetch import BadStatus, checked_url, fetch_json, tls_context_for
from tests.support.trust.https_server import TLS, answering


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (200, b"[]", "JSON object"),
        (200, b"\xff", "JSON object"),
        (200, b"[" * 900, "JSON object"),
        (200, b'"' + b"x" * 1000 + b'"', "more than 1000 bytes"),
        (404, b"{}", "status 404"),
        (302, b"{}", "status 302: redirects are not followed"),
    ],
)
async def test_invalid_responses_are_rejected_with_the_reason(status: int, body: bytes, reason: str) -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(status=status, body=body, headers={"Location": "/elsewhere"})

    async with answering(handler) as url:
        with pytest.raises(Refused, match=reason):
            await fetch_json(url, TLS, bytes_max=1000)


async def test_an_endless_provider_response_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"{")
        await asyncio.Event().wait()
        return response

    async with answering(handler) as url:
        with pytest.raises(Refused, match=r"did not respond within 0\.2 s"):
            await fetch_json(url, TLS, timeout_s=0.2)


async def test_an_unreachable_provider_is_reported(unused_tcp_port: int) -> None:
    with pytest.raises(Refused, match=r"cannot fetch .*: Connection refused$"):
        await fetch_json(URL(f"http://127.0.0.1:{unused_tcp_port}/"), TLS)


def test_addresses_and_certificates_are_checked() -> None:
    for text in ("", "x", "/a", "ftp://a", "http://", "http://u:p@host/", "http://a:b:c"):
        with pytest.raises(Refused, match="JWKSURL"):
            checked_url(text, "JWKSURL")
    with pytest.raises(Refused, match="JWKSCACert"):
        tls_context_for("no certificate", "JWKSCACert")


async def test_a_byte_order_mark_is_ignored() -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(body=b'\xef\xbb\xbf{"keys": []}')

    async with answering(handler) as url:
        assert await fetch_json(url, TLS) == {"keys": []}


@pytest.mark.parametrize("path", [".well-known/openid-configuration", "openid/v1/jwks"])
def test_a_forbidden_document_of_kubernetes_names_the_role_binding(path: str) -> None:
    assert "system:service-account-issuer-discovery" in str(BadStatus(f"https://k8s.example/{path}", 403))
    assert "kubectl" not in str(BadStatus(f"https://k8s.example/{path}", 404))
