"""Connections that a gateway closes before serving them are reported as failures of a listener."""

import asyncio
import ssl
from contextlib import suppress
from typing import Any

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from tests.support.apps.threads import serving_http
from tests.support.diagnosis.evidence import diagnose
from tests.support.gateways.ingress import Mirror, certificate_for, gateway
from tests.support.gateways.shared_ports import TLS, connected, get, routes, tcp_route
from tests.support.sidecars.agentless import Mesh
from tests.ui import meshes

BALANCED = {"TrustedProxies": ["127.0.0.1"], "ProxyProtocol": {"Accept": True}}
PASSTHROUGH = {"Protocol": "tcp", "Hostname": "a.example", "TLS": {"Mode": "passthrough"}}
REQUEST = b"GET / HTTP/1.1\r\n\r\n"


async def dropped(port: int, data: bytes | None) -> None:
    """Wait until the gateway closes a connection that sends ``data``; None starts TLS with an unknown SNI."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the system's CAs would block the gateway's loop
    options: dict[str, Any] = {"ssl": context, "server_hostname": "unknown.test"} if data is None else {}
    with suppress(OSError):
        async with connected(port, **options) as (reader, writer):
            writer.write(data or b"")
            await reader.read()


def problems(edge: Any, **changes: Any) -> list[str]:
    """Return the problems that the gateway's one streak causes once it has lasted ten seconds."""
    (streak,) = edge.member.sidecar.report().observations.failures
    lasting = replace(streak, since=streak.last - 10, **changes)
    gateway = meshes.sidecar("edge") | {"Observations": {"Failures": [to_builtins(lasting)]}}
    return [f"{item.text}; {item.remedy}" for item in diagnose({"Sidecars": [gateway]}).problems]


@pytest.mark.parametrize(
    ("settings", "data", "reason", "advice"),
    [
        ({"Protocol": "tcp", **BALANCED}, REQUEST, "proxy-protocol", "TrustedProxies"),
        ({"TLS": TLS, **BALANCED}, None, "proxy-protocol", "TrustedProxies"),
        (PASSTHROUGH, None, "unknown-sni", "Hostname"),
        (PASSTHROUGH, b"", "timeout", "TLS"),
    ],
)
async def test_a_listener_that_drops_every_connection_is_a_problem(
    settings: dict[str, Any], data: bytes | None, reason: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Mesh() as mesh, gateway(mesh) as edge:
        site = await mesh.member("site", "site-1", port=(await mesh.app()).port)
        entries = tcp_route("web", "site") if "Protocol" in settings else routes("web")
        certificates = {"web": [certificate_for("shop.example")]} if settings.get("TLS") is TLS else {}
        await edge.serve_listeners([{"Name": "web", **settings}], entries, {"site": site}, certificates)
        if data == b"":
            monkeypatch.setattr("proxy.listeners.handshake_slots.HANDSHAKE_TIMEOUT_S", 0.05)
        await asyncio.gather(*(dropped(edge.port, data) for _ in range(8)))
        assert bool(problems(edge)) == (reason == "proxy-protocol")  # the others may be scanners at an idle listener
        (text,) = problems(edge, succeeded_before=True)
        assert "100 % of the " in text
        assert "at listener web of the gateway edge" in text
        assert f"({reason})" in text
        assert advice in text


async def test_dropped_connections_beside_requests_to_any_listener_of_the_port_are_noise() -> None:
    listeners = [{"Name": "idle", **BALANCED}, {"Name": "web", "Hostname": "shop.example", **BALANCED}]
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            await edge.serve_listeners(listeners, routes("idle", "web"), {"site": site})
            async with connected(edge.port) as connection:
                connection[1].write(b"PROXY UNKNOWN\r\n")
                for _ in range(10):
                    assert (await get(connection, "shop.example", "/web"))[0] == 200
                    await dropped(edge.port, REQUEST)
            assert problems(edge) == []


async def test_a_misspelt_hostname_on_a_shared_port_is_a_problem_although_the_default_listener_is_idle() -> None:
    def listeners(hostname: str) -> list[dict[str, Any]]:
        return [
            {"Name": name, "Hostname": host, "TLS": TLS} for name, host in (("a", "a.example"), ("web", hostname))
        ]

    certificates = {"a": [certificate_for("a.example")], "web": [certificate_for("shop.example")]}
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            await edge.serve_listeners(listeners("shop.example"), routes("a", "web"), {"site": site}, certificates)
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            async with connected(edge.port, ssl=context, server_hostname="shop.example") as connection:
                assert (await get(connection, "shop.example", "/web"))[0] == 200
            await edge.serve_listeners(listeners("shpo.example"), routes("a", "web"), {"site": site}, certificates)
            await asyncio.gather(*(dropped(edge.port, None) for _ in range(12)))
            assert "unknown-sni" in str(problems(edge))
