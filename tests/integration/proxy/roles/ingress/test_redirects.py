"""Redirects at a gateway's listener, such as those from HTTP to HTTPS."""

from typing import Any

import pytest

from proxy.filters.redirect import location
from raftstate.model.proxy.plan import Redirect
from raftstate.model.proxy.sidecar import GatewayListener
from tests.support.gateways.ingress import PARENTS, certificate_for, gateway, https
from tests.support.sidecars.agentless import Mesh


def route(**redirect: Any) -> dict[str, Any]:
    """Return a route that sends all requests elsewhere."""
    return {"Parents": PARENTS, "Rules": [{"Filters": {"RequestRedirect": redirect}}]}


@pytest.mark.parametrize(
    ("to", "came", "leads"),
    [
        (Redirect("https"), (b"http", b"a.example"), "https://a.example/x?y=1"),
        (Redirect("https"), (b"http", b"a.example:8080"), "https://a.example/x?y=1"),
        (Redirect("https", port=8443), (b"http", b"a.example:8080"), "https://a.example:8443/x?y=1"),
        (Redirect("https"), (b"http", b"[::1]:8080"), "https://[::1]/x?y=1"),
        (Redirect(hostname="b.example"), (b"http", b"a.example:8080"), "http://b.example:8080/x?y=1"),
        (Redirect("https", port=443), (b"http", b"a.example"), "https://a.example/x?y=1"),
        (Redirect("https"), (b"https", b"a.example"), "https://a.example/x?y=1"),
        (Redirect("https"), (b"https", b"A.example:8443"), "https://A.example:8443/x?y=1"),
        (Redirect(hostname="a.example"), (b"http", b"A.example"), "http://a.example/x?y=1"),
    ],
)
def test_the_redirect_url_combines_the_request_and_the_route(
    to: Redirect, came: tuple[bytes, bytes], leads: str
) -> None:
    assert location(to, *came, b"/x?y=1") == leads


@pytest.mark.external
@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
async def test_clients_are_redirected(version: str) -> None:
    async with Mesh() as mesh, gateway(mesh, secure=True) as edge:
        shown = https(certificate_for("shop.example"))
        await edge.serve({("http-route", "away"): route(Hostname="new.example", StatusCode=301)}, {}, shown)
        code, _, head = await edge.curl("/a?b=c", version, "--include")
        assert code == 301
        assert f"location: https://new.example:{edge.port}/a?b=c" in head.lower()
        await edge.serve({("http-route", "circle"): route(Scheme="https")}, {}, shown)
        assert (await edge.curl("/a", version))[0] == 308


@pytest.mark.external
@pytest.mark.parametrize(("trusted", "host"), [(("127.0.0.1",), "public.example"), ((), "shop.example")])
async def test_a_redirect_has_the_host_that_a_trusted_proxy_reports(trusted: tuple[str, ...], host: str) -> None:
    async with Mesh() as mesh, gateway(mesh) as edge:
        await edge.serve({("http-route", "up"): route(Scheme="https")}, {}, GatewayListener(trusted_proxies=trusted))
        _, _, head = await edge.curl("/a", "--include", "-H", "X-Forwarded-Host: public.example")
        assert f"location: https://{host}/a" in head.lower()


@pytest.mark.external
async def test_plain_http_is_redirected_to_https() -> None:
    async with Mesh() as mesh, gateway(mesh) as edge:
        await edge.serve({("http-route", "safe"): route(Scheme="https", Port=8443)}, {})
        code, _, head = await edge.curl("/a", "--include", "-d", "body")
        assert (code, "location: https://shop.example:8443/a" in head.lower()) == (308, True)
