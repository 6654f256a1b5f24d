"""Agents find each other through their join ports."""

import socket
from contextlib import AsyncExitStack
from typing import Any

import pytest

from node.security.join_port.discovery import AgentInfo
from node.security.join_port.port import JoinPort
from node.security.join_port.secret import SharedSecret
from tests.support.ports import free_ports


async def test_a_client_introduces_the_servers_behind_one_name(monkeypatch: pytest.MonkeyPatch) -> None:
    (number,), hosts, resolve = free_ports(1), ("127.0.0.2", "127.0.0.3", "127.0.0.4"), socket.getaddrinfo

    def with_replicas(host: str, *args: Any, **options: Any) -> list[Any]:
        return [
            info for item in (hosts if host == "replicas" else [host]) for info in resolve(item, *args, **options)
        ]

    def port(host: str, expect: int) -> JoinPort:
        return JoinPort(AgentInfo(host, host, expect > 0, 1, number, expect), SharedSecret("A" * 22 + "=="), host)

    monkeypatch.setattr(socket, "getaddrinfo", with_replicas)
    client, servers = port("127.0.0.5", 0), [port(host, 3) for host in hosts]
    async with AsyncExitStack() as stack:
        for server in servers:
            await server.start()
            stack.push_async_callback(server.stop)
        for _ in range(2):  # the first poll finds the servers, and the second reports them to each other
            await client.poll(["replicas"])
        cluster = await servers[0].poll([])
    assert cluster is not None
    assert tuple(server.address for server in cluster.servers) == hosts
