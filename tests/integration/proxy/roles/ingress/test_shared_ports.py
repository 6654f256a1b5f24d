"""Several listeners on one port: selection by Host or SNI, isolation, TLS passthrough and ALPN."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, certificate_for, gateway, stored
from tests.support.gateways.requests import client, serial, shown
from tests.support.gateways.shared_ports import TLS, connected, get, routes, tcp_route
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh

HOSTNAMES = {"any": "", "wide": "*.example", "narrow": "*.shop.example", "exact": "www.shop.example"}
LISTENERS = [{"Name": name, "Hostname": hostname} for name, hostname in HOSTNAMES.items()]
OWNERS = {
    "other.test": "any",
    "example": "any",
    "shop.example": "wide",
    "a.b.example": "wide",
    "api.shop.example": "narrow",
    "a.www.shop.example": "narrow",
    "www.shop.example": "exact",
    "WWW.Shop.Example.:80": "exact",
}


@pytest.fixture
async def site() -> AsyncIterator[tuple[Mesh, dict[str, Member]]]:
    with serving_http(Mirror) as port:
        async with Mesh() as mesh:
            member = await mesh.member("site", "site-1", port=port)
            await member.allow("edge")
            yield mesh, {"site": member}


Site = tuple[Mesh, dict[str, Member]]


@pytest.mark.external
@pytest.mark.parametrize("workers", [0, 2])
async def test_each_plaintext_request_gets_only_the_routes_of_the_most_specific_listener(
    site: Site, workers: int
) -> None:
    mesh, services = site
    async with gateway(mesh, workers=workers) as edge:
        await edge.serve_listeners(LISTENERS, routes(*HOSTNAMES), services)
        async with connected(edge.port) as connection:
            for host, owner in OWNERS.items():
                statuses = {name: (await get(connection, host, f"/{name}"))[0] for name in HOSTNAMES}
                assert statuses == {name: 200 if name == owner else 404 for name in HOSTNAMES}, host
        for path, status in (("/narrow", 200), ("/any", 404)):
            assert (await edge.curl(path, "--http2-prior-knowledge", host="a.shop.example"))[:2] == (status, "2")


async def test_open_connections_follow_listeners_that_are_added_and_removed(site: Site) -> None:
    mesh, services = site
    async with gateway(mesh) as edge:
        await edge.serve_listeners(LISTENERS[:1], routes(*HOSTNAMES), services)
        async with connected(edge.port) as connection:
            for listeners, owner in ((LISTENERS[:1], "any"), (LISTENERS[::-1], "exact"), (LISTENERS[:1], "any")):
                await edge.serve_listeners(listeners, routes(*HOSTNAMES), services)
                for name in ("any", "exact"):
                    status, _ = await get(connection, "www.shop.example", f"/{name}")
                    assert status == (200 if name == owner else 404)


@pytest.mark.external
@pytest.mark.parametrize("secure", [False, True])
async def test_a_route_on_two_listeners_needs_the_jwt_of_the_one_that_has_the_host(site: Site, secure: bool) -> None:
    mesh, services = site
    tls = {"TLS": TLS} if secure else {}
    listeners: list[dict[str, Any]] = [
        {"Name": "open", **tls},
        {"Name": "admin", "Hostname": "admin.example", "Override": {"JWT": {"Providers": [{"Name": "sso"}]}}, **tls},
    ]
    route = {"Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "site"}]}]}
    both = [certificate_for("*.example")]
    async with gateway(mesh, secure=secure) as edge:
        await edge.serve_listeners(
            listeners, {("http-route", "site"): route}, services, {"open": both, "admin": both}
        )
        assert (await edge.curl("/", host="shop.example"))[0] == 200
        rejected = (await edge.curl("/", host="admin.example"))[0]
        assert rejected in (401, 503)
        for version in ("--http1.1", "--http2"):
            status = (await edge.curl("/", version, "-H", "Host: Admin.example.", host="shop.example"))[0]
            assert status == (421 if secure else rejected)


@pytest.mark.external
async def test_sni_selects_certificates_and_client_validation(site: Site, tmp_path: Path) -> None:
    mesh, services = site
    partner = certificate_for("partner")
    files = stored(partner, tmp_path)
    validated = {**TLS, "ClientValidation": {"CACert": partner.certificate}}
    listeners = [
        {"Name": "shop", "Hostname": "*.example", "TLS": TLS, "TrustedProxies": ["127.0.0.1"]},
        {"Name": "partners", "Hostname": "partners.example", "TLS": validated, "TrustedProxies": ["127.0.0.1"]},
    ]
    certificates = {"shop": [certificate_for("*.example")], "partners": [certificate_for("partners.example")]}
    presented = ("--cert", files.certificate, "--key", files.private_key)
    async with gateway(mesh, secure=True) as edge:
        await edge.serve_listeners(listeners, routes("shop", "partners"), services, certificates)
        assert (await shown(edge.port, "Shop.example"))[0] == serial(certificates["shop"][0])
        assert (await shown(edge.port, "partners.example"))[0] == serial(certificates["partners"][0])
        assert (await edge.curl("/shop"))[0] == 200
        assert (await edge.curl("/partners", host="partners.example"))[0] == 0
        status, _, body = await edge.curl("/partners", *presented, host="partners.example")
        assert (status, json.loads(body)["headers"]["x-client-cert-subject"]) == (200, "CN=partner")
        assert (await edge.curl("/partners", "-H", "Host: partners.example"))[0] == 421
        assert (await edge.curl("/shop", "-H", "Host: other.test"))[0] == 404
        for name in ("other.test", None):
            with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
                await shown(edge.port, name)


async def test_requiring_client_certificates_closes_connections_without_one(site: Site) -> None:
    mesh, services = site
    certificates = {"shop": [certificate_for("shop.example")]}
    validated = {**TLS, "ClientValidation": {"CACert": certificate_for("partner").certificate}}
    async with gateway(mesh, secure=True) as edge:
        await edge.serve_listeners([{"Name": "shop", "TLS": TLS}], routes("shop"), services, certificates)
        async with connected(edge.port, ssl=client()) as connection:
            assert (await get(connection, "shop.example", "/shop"))[0] == 200
            await edge.serve_listeners([{"Name": "shop", "TLS": validated}], routes("shop"), services, certificates)
            assert await connection[0].read() == b""


@pytest.mark.external
async def test_passthrough_and_terminating_listeners_share_a_port(site: Site, tmp_path: Path) -> None:
    mesh, services = site
    own = certificate_for("vault.example")
    files, context = stored(own, tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.private_key)
    listeners = [
        {"Name": "shop", "TLS": TLS},
        {"Name": "vault", "Hostname": "vault.example", "Protocol": "tcp", "TLS": {"Mode": "passthrough"}},
        {"Name": "db", "Hostname": "db.example", "Protocol": "tcp", "TLS": {**TLS, "ALPN": ["postgresql"]}},
    ]
    entries = routes("shop") | tcp_route("vault", "vault") | tcp_route("db", "db")
    certificates = {"shop": [certificate_for("*.example")], "db": [certificate_for("db.example")]}
    async with (
        await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as app,
        gateway(mesh, secure=True) as edge,
    ):
        services["vault"] = await mesh.member("vault", "vault-1", port=app.sockets[0].getsockname()[1])
        services["db"] = await mesh.member("db", "db-1", port=(await mesh.app()).port)
        for name in ("vault", "db"):
            await services[name].allow("edge")
        await edge.serve_listeners(listeners, entries, services, certificates)
        assert (await shown(edge.port, "vault.example"))[0] == serial(own)
        assert (await edge.curl("/shop"))[0] == 200
        assert (await edge.curl("/shop", "-H", "Host: vault.example"))[0] == 421
        offering = client()
        offering.set_alpn_protocols(["h2", "postgresql"])
        async with connected(edge.port, ssl=offering, server_hostname="db.example") as (reader, writer):
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "postgresql"
            writer.write(b"hello\n")
            assert await reader.readline() == b"hello\n"


@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01\x01\x00\x01", b"GET / HTTP/1.1\r\n\r\n"])
async def test_a_client_without_a_complete_client_hello_is_closed(
    site: Site, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.listeners.handshake_slots.HANDSHAKE_TIMEOUT_S", 0.05)
    mesh, services = site
    async with gateway(mesh) as edge:
        listener = {"Name": "raw", "Protocol": "tcp", "TLS": {"Mode": "passthrough"}}
        await edge.serve_listeners([listener], tcp_route("raw", "site"), services)
        async with connected(edge.port) as (reader, writer):
            writer.write(sent)
            await eventually(lambda: reader.at_eof() or reader.exception() is not None)
        assert "lictor_public_handshake_failures_total" in edge.member.sidecar.metrics.render()
        assert not edge.member.sidecar.upstreams.by_name["raw"].router.telemetry.stats.total
