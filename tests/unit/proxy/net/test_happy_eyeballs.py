"""An address that drops packets only delays the calls and health checks of a host that has another."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

from node.agent.checks.probes import probe_for
from node.config.definitions.services_and_checks import CheckDefinition
from proxy.channels.peer_channel import NonMuxChannel
from proxy.channels.socket_channel import dial_with_poller
from proxy.net.poller import Poller
from proxy.net.reachable import probe_port
from raftstate.model.rows.catalog import PASSING
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror

SILENT, LIVE = "127.0.0.2", "127.0.0.1"
WAIT_S = 10.0


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[int]:
    """The port of a host whose first address drops connection attempts, because its accept queue is full."""

    def getaddrinfo(host: str, port: int | None, *_: Any, **__: Any) -> list[Any]:
        addresses = (SILENT, LIVE) if host == "two.example" else (host,)
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port or 0)) for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with (
        serving_http(Mirror) as port,
        socket.create_server((SILENT, port), backlog=0),
        socket.create_connection((SILENT, port)),
    ):
        yield port


async def test_a_transport_connects_to_the_other_address(port: int) -> None:
    poller, channel = Poller(), NonMuxChannel()
    await asyncio.wait_for(dial_with_poller(poller, channel, "two.example", port), WAIT_S)
    assert channel.transport.get_extra_info("tcp_info")
    channel.abort()
    poller.close()


async def test_a_probe_finds_the_other_address(port: int) -> None:
    await asyncio.wait_for(probe_port("two.example", port), WAIT_S)


@pytest.mark.parametrize("kind", ["tcp", "http"])
async def test_a_health_check_passes(port: int, kind: str) -> None:
    target = {"tcp": f"two.example:{port}", "http": f"http://two.example:{port}/"}[kind]
    probe = probe_for(CheckDefinition(**{kind: target}))
    assert probe is not None
    assert (await asyncio.wait_for(probe(), WAIT_S)).status == PASSING
