"""A cluster inside one event loop, with real TLS on loopback, real journals and free ports."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from node.agent.servers.node import ClientNode
from node.config.file import parse_config
from node.config.settings import ClusterConfig
from node.security.tls import certificates as pki
from node.server.node import ServerNode
from tests.support.nodes.in_process import leader_among, start_member
from tests.support.nodes.teardown import skip_leadership_transfer
from tests.support.ports import free_ports
from tests.support.promises import eventually


def make_config(directory: Path, servers: int, clients: int, extra: str = "") -> ClusterConfig:
    """A configuration with free ports, and its certificates."""
    ports = free_ports(servers)
    text = "[cluster]\nfault_injection = true\n" + extra
    for number, port in enumerate(ports, 1):
        text += f'[nodes.server-{number}]\nrole = "server"\nrpc_port = {port}\nhttp_port = 0\ndns_port = 0\n'
    for number in range(1, clients + 1):
        text += f'[nodes.client-{number}]\nrole = "client"\nhttp_port = 0\ndns_port = 0\n'
    path = directory / "cluster.toml"
    directory.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    config = parse_config(text, path)
    pki.ensure_local_pki(config)
    return config


class Cluster:
    """Servers and clients by name."""

    def __init__(self, config: ClusterConfig) -> None:
        self.config = config
        self.servers: dict[str, ServerNode] = {}
        self.clients: dict[str, ClientNode] = {}

    async def start_server(self, name: str) -> ServerNode:
        server = await start_member(self.config, name)
        self.servers[name] = server
        return server

    async def start_client(self, name: str) -> ClientNode:
        client = await start_member(self.config, name)
        self.clients[name] = client
        return client

    async def stop_server(self, name: str) -> None:
        await self.servers.pop(name).stop()

    async def leader(self) -> ServerNode:
        """Return the leader once it is ready to serve."""
        return await leader_among(self.servers.values)

    async def follower(self) -> ServerNode:
        leader = await self.leader()
        other = next(server for server in self.servers.values() if server is not leader)
        await eventually(lambda: other.replica.leader == leader.node.name)
        return other


@contextlib.asynccontextmanager
async def cluster(directory: Path, *, servers: int = 3, clients: int = 0, extra: str = "") -> AsyncIterator[Cluster]:
    """Run a cluster, and stop all of its nodes on exit."""
    made = Cluster(make_config(directory, servers, clients, extra))
    try:
        await asyncio.gather(*(made.start_server(node.name) for node in made.config.servers()))
        for node in made.config.nodes.values():
            if not node.is_server:
                await made.start_client(node.name)
        yield made
    finally:
        for client in made.clients.values():
            await client.stop()
        skip_leadership_transfer(made.servers.values())
        await asyncio.gather(*(server.stop() for server in made.servers.values()))
