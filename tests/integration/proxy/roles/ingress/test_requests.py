"""Requests at a gateway's listener: routing, rejection, and the client information forwarded to apps."""

import json
from collections.abc import AsyncIterator

import pytest

from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Gateway, Mirror, certificate_for, gateway, https, to_all
from tests.support.sidecars.agentless import Mesh

pytestmark = pytest.mark.external

VERSIONS = ["--http1.1", "--http2"]


@pytest.fixture
async def edge() -> AsyncIterator[Gateway]:
    """Takes ``/shop`` to ``site``, and ``/empty`` to a service without an instance, over HTTPS."""
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh, secure=True) as edge:
                routes = {("http-route", name): to_all(name, path) for name, path in ROUTES.items()}
                await edge.serve(routes, {"site": site}, https(certificate_for("shop.example")))
                yield edge


ROUTES = {"site": "/shop", "empty": "/empty"}


@pytest.mark.parametrize("version", VERSIONS)
async def test_no_route_gives_404_and_no_instance_gives_503(edge: Gateway, version: str) -> None:
    for path, status in (("/shop/1", 200), ("/elsewhere", 404), ("/empty/1", 503)):
        code, spoken, body = await edge.curl(path, version)
        assert (code, spoken) == (status, version[len("--http") :]), body
        assert status == 200 or not any(name in body for name in ("empty", "edge", "site"))


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_denied_request_names_no_service(edge: Gateway, version: str) -> None:
    (site,) = (one for one in edge.member.mesh.members if one.service == "site")
    await site.allow()
    code, _, body = await edge.curl("/shop", version)
    assert code == 403
    assert "site" not in body


@pytest.mark.parametrize("version", VERSIONS)
async def test_only_the_gateway_sets_client_information_for_apps(edge: Gateway, version: str) -> None:
    claims = ["X-Forwarded-For: 10.9.9.9", "X_Forwarded_For: 10.9.9.9", "X-Forwarded-Client-Cert: URI=spiffe://x"]
    claims += ["X-Replaced-Path: /10.9.9.9", "X-Original-Forwarded-For: 10.9.9.9"]
    options = [part for claim in (*claims, "X-Real-IP: 1.1.1.1", "X-Kept: yes") for part in ("-H", claim)]
    code, _, body = await edge.curl("/shop", version, "-d", "some body", *options)
    said = json.loads(body)
    heads = said["headers"]
    assert (code, said["method"], said["body"], heads["x-kept"]) == (200, "POST", 9, "yes")
    assert heads["host"] == heads["x-forwarded-host"] == f"shop.example:{edge.port}"
    assert (heads["x-forwarded-for"], heads["x-forwarded-proto"]) == ("127.0.0.1", "https")
    assert "10.9.9.9" not in body
    assert "1.1.1.1" not in body
    assert "x-forwarded-client-cert" not in heads or "spiffe://x" not in heads["x-forwarded-client-cert"]


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize(
    ("asked", "sent"),
    [
        ("/shop/../shop/x?q=/../y", "/shop/x?q=/../y"),
        ("/elsewhere/../shop//x", "/shop/x"),
        ("/%73hop/a%20b", "/shop/a%20b"),
        ("/shop/..%2fadmin", ""),
        ("/shop/%2e%2e/%2e%2e/etc", ""),
        ("/shop\\..\\admin", ""),
        ("/shop/..;/admin", ""),
    ],
)
async def test_route_and_app_see_the_same_path(edge: Gateway, version: str, asked: str, sent: str) -> None:
    code, _, body = await edge.curl(asked, version)
    assert (code, json.loads(body).get("path", "")) == ((200, sent) if sent else (400, ""))
