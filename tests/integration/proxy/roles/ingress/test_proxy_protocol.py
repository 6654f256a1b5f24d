"""The PROXY protocol at a gateway, from load balancers and to apps."""

import json

import pytest

from proxy.net.proxy_protocol import BadProxyHeader, ProxyHeader, header_v1, header_v2, parse_header
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, certificate_for, gateway
from tests.support.gateways.shared_ports import TLS, connected, get, routes, tcp_route
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 443\r\n"
V2 = b"\r\n\r\n\0\r\nQUIT\n" + bytes.fromhex("2111000c c0000207 c0000201 1267 01bb")
SOURCE, DESTINATION = ("192.0.2.7", 4711), ("192.0.2.1", 443)


def test_headers_are_written_and_parsed_in_any_pieces() -> None:
    assert (header_v1(SOURCE, DESTINATION), header_v2(SOURCE, DESTINATION)) == (V1, V2)
    for source in (SOURCE, ("2001:db8::7", 1)):
        for header in (header_v1(source, DESTINATION), header_v2(source, DESTINATION, "a.example", "h2")):
            assert parse_header(header + b"data") == ProxyHeader(len(header), source, DESTINATION)
            assert all(parse_header(header[:size]) is None for size in range(len(header)))
    assert parse_header(V2[:12] + b"\x20\0\0\0") == ProxyHeader(16)


@pytest.mark.parametrize(
    "data",
    [
        b"GET /",
        b"PROXY " + b"1" * 200,
        V1.replace(b"4711", b"70000"),
        V1.replace(b"TCP4", b"TCP6"),
        V2[:14] + b"\xff\xff",
    ],
)
def test_invalid_headers_are_rejected(data: bytes) -> None:
    with pytest.raises(BadProxyHeader):
        parse_header(data)


@pytest.mark.external
async def test_the_header_is_required_from_trusted_proxies_and_not_read_from_others() -> None:
    listener = {"Name": "web", "TrustedProxies": ["127.0.0.1"], "ProxyProtocol": {"Accept": True}}
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh) as edge:
            services = {"site": await mesh.member("site", "site-1", port=port)}
            await services["site"].allow("edge")
            await edge.serve_listeners([listener], routes("web"), services)
            for header in (V1, V2):
                async with connected(edge.port) as connection:
                    connection[1].write(header)
                    _, body = await get(connection, "shop.example", "/web")
                    assert json.loads(body)["headers"]["x-forwarded-for"] == "192.0.2.7"
            assert (await edge.curl("/web"))[0] == 0
            assert (await edge.curl("/web", "--interface", "127.0.0.2"))[0] == 200
            assert (await edge.curl("/web", "--interface", "127.0.0.2", "--haproxy-protocol"))[0] not in (200, 404)
            edge.secure = True
            secure = [{**listener, "TLS": TLS}, {**listener, "Name": "b", "Hostname": "b.example", "TLS": TLS}]
            await edge.serve_listeners(secure, routes("web"), services, {"web": [certificate_for("shop.example")]})
            assert (await edge.curl("/web", "--haproxy-protocol"))[0] == 200


@pytest.mark.parametrize(("version", "expected"), [("v1", V1), ("v2", V2)])
async def test_the_app_gets_the_clients_address_before_the_client_has_sent_anything(
    version: str, expected: bytes
) -> None:
    settings = {"TrustedProxies": ["127.0.0.1"], "ProxyProtocol": {"Accept": True, "Send": version}}
    async with Mesh() as mesh, gateway(mesh) as edge:
        echo = await mesh.member("db", "db-1", port=(await mesh.app()).port)
        await echo.allow("edge")
        await edge.serve_listeners(
            [{"Name": "db", "Protocol": "tcp", **settings}], tcp_route("db", "db"), {"db": echo}
        )
        async with connected(edge.port) as (reader, writer):
            writer.write(V1)
            assert await reader.readexactly(len(expected)) == expected
            writer.write(b"hello\n")
            assert await reader.readline() == b"hello\n"
        await eventually(lambda: not edge.member.sidecar.upstreams.live_calls())
