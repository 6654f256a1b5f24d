"""A server's self-check that hostnames resolve to responding gateways."""

import socket
from typing import Any

import pytest

from node.server.keys.acme import self_check
from raftstate.entries.kinds.acme_certificate import HTTP_01, TLS_ALPN_01
from raftstate.model.proxy.sidecar import GatewayListener, ListenerTls
from raftstate.model.rows.acme import AcmeChallenge
from tests.support.gateways.ingress import gateway
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Mesh

ASKED = AcmeChallenge("shop.example", "token-1", "token-1.thumbprint")
LATER = AcmeChallenge("shop.example", "token-2", "token-2.thumbprint")


@pytest.mark.parametrize("kind", [HTTP_01, TLS_ALPN_01])
async def test_the_self_check_passes_once_the_gateway_has_the_challenge(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def loopback(host: str) -> list[str]:
        return ["127.0.0.1"]

    monkeypatch.setattr(self_check, "resolve_host", loopback)
    name = "HTTP_PORT" if kind == HTTP_01 else "HTTPS_PORT"
    async with Mesh() as mesh, gateway(mesh, secure=kind == TLS_ALPN_01) as edge:
        monkeypatch.setattr(self_check, name, edge.port)
        assert "no response from shop.example at 127.0.0.1" in await self_check.challenge_problems([ASKED], kind)
        tls = ListenerTls() if kind == TLS_ALPN_01 else None
        await edge.serve({}, {}, GatewayListener(tls, challenges=(ASKED,)))
        assert await self_check.challenge_problems([ASKED], kind) == ""
        assert "not a gateway of this cluster" in await self_check.challenge_problems([ASKED, LATER], kind)


async def test_internal_addresses_are_not_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with a server's own name in its /etc/hosts."""
    (port,) = free_ports(1)

    def inside(host: str, *_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.1.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", inside)
    monkeypatch.setattr(self_check, "HTTP_PORT", port)
    assert await self_check.resolve_host("shop.example") == []
    assert await self_check.challenge_problems([ASKED], HTTP_01) == ""
