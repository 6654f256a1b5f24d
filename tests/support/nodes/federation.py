"""Federated datacenters inside one event loop: whole nodes with HTTP and DNS, and real links on loopback.

async with federation(tmp_path, clients=1, acl=True) as fed:
    await fed["dc1"].put("/v1/kv/key?dc=dc2", b"value")
    await fed.partition("dc2")
"""

import asyncio
import base64
import contextlib
import json
import os
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from node.backend.interface import Backend
from node.backend.protocol.operator_rpcs import GetFederation
from node.config.file import parse_config
from node.config.settings import ClusterConfig
from node.host.files import write_private
from node.processes.startup.process import NodeProcess
from node.security.tls import certificates as pki
from node.server.node import ServerNode
from tests.support.nodes.in_process import leader_among, until_ready, whole_node
from tests.support.nodes.teardown import skip_leadership_transfer
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S


@dataclass
class Response:
    """A complete HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)


class Datacenter:
    """One cluster. Its nodes are ``server-N`` and ``client-N``; ``token`` is its management token, if it has ACLs."""

    def __init__(self, config: ClusterConfig, token: str, session: aiohttp.ClientSession) -> None:
        self.config, self.name, self.token, self._session = config, config.datacenter, token, session
        self.nodes: dict[str, NodeProcess] = {}

    async def start(self, *names: str) -> None:
        """Start these nodes, or all, and wait until they are ready."""
        await until_ready(*await self.launch(*names))
        await self.leader()

    async def launch(self, *names: str) -> list[NodeProcess]:
        """Start nodes that may never be ready, and return them."""
        processes = {name: whole_node(self.config, name) for name in names or self.config.nodes}
        self.nodes |= processes
        await asyncio.gather(*(process.start() for process in processes.values()))
        return list(processes.values())

    async def stop(self, *names: str) -> None:
        """Stop these nodes, or all."""
        await asyncio.gather(*(self.nodes.pop(name).stop() for name in names or tuple(self.nodes)))

    @property
    def servers(self) -> dict[str, ServerNode]:
        """The running servers."""
        return {name: node.member for name, node in self.nodes.items() if isinstance(node.member, ServerNode)}

    async def leader(self) -> ServerNode:
        """Return the leader once it is ready to serve."""
        return await leader_among(lambda: self.servers.values())  # noqa: PLW0108 - they may still be starting

    def backend(self, node: str = "server-1") -> Backend:
        member = self.nodes[node].member
        assert member is not None
        return member.backend

    async def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        node: str = "server-1",
        token: str | None = None,
        request_id: str = "",
    ) -> Response:
        """Send a request with a body of bytes or JSON. The default token is this datacenter's management token."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"X-Consul-Token": secret} if (secret := self.token if token is None else token) else {}
        headers |= {"X-Lictor-Request-Id": request_id} if request_id else {}
        url = f"http://{self.config.node(node).http_endpoint}{path}"
        async with self._session.request(method, url, data=data, headers=headers) as response:
            return Response(response.status, response.headers, await response.read())

    async def get(self, path: str, **options: Any) -> Any:
        """Return the JSON of a successful GET."""
        return _json_of(await self.request("GET", path, **options))

    async def put(self, path: str, body: Any = None, **options: Any) -> Any:
        """Return the JSON of a successful PUT."""
        return _json_of(await self.request("PUT", path, body, **options))

    async def wait_for_links(self, states: Mapping[str, str]) -> None:
        """Wait until every running server has exactly these links, each ``up`` or ``down``."""
        async with asyncio.timeout(PATIENCE_S):
            for server in self.servers.values():
                while True:
                    links = (await server.federation.status(GetFederation()))["Links"]
                    if {link["Datacenter"]: link["State"] for link in links} == states:
                        break
                    await asyncio.sleep(0.01)


def _json_of(response: Response) -> Any:
    assert response.status == 200, (response.status, response.text)
    return response.json() if response.body else None


class Federation:
    """Datacenters by name."""

    def __init__(self, directory: Path, session: aiohttp.ClientSession) -> None:
        self.datacenters: dict[str, Datacenter] = {}
        self._directory, self._session = directory, session
        self._key_file = directory / "federation.key"
        directory.mkdir(parents=True, exist_ok=True)
        write_private(self._key_file, base64.b64encode(os.urandom(32)))

    def __getitem__(self, name: str) -> Datacenter:
        return self.datacenters[name]

    def add(
        self,
        label: str,
        *,
        servers: int = 1,
        clients: int = 0,
        acl: bool = False,
        settings: str = "",
        join: str = "",
        name: str = "",
        has_key: bool = True,
        dialable: bool = True,
        xds: bool = False,
        peering_ports: Sequence[int] = (),
    ) -> Datacenter:
        """Configure a datacenter, without starting it.

        ``settings``: keys of ``[cluster]``, optionally followed by other tables. ``join``: the label of the
        datacenter that it joins. ``name``: its name, if that is not its label.
        """
        directory, token = self._directory / label, str(uuid.uuid4()) if acl else ""
        directory.mkdir()
        text = f'[cluster]\ndatacenter = "{name or label}"\nfault_injection = true\n'
        if acl:
            write_private(directory / "token", token.encode())
            text += 'acl_enabled = true\nacl_token_file = "token"\n'
        text += f'{settings}\n[federation]\nretry_interval = "500ms"\n'
        text += "" if dialable else "dialable = false\n"
        text += f'key_file = "{self._key_file}"\n' if has_key else ""
        text += f'retry_join = ["{self[join].config.servers()[0].rpc_endpoint}"]\n' if join else ""
        for role, count in (("server", servers), ("client", clients)):
            for number in range(1, count + 1):
                http, dns, rpc, grpc = free_ports(4)
                text += f'[nodes.{role}-{number}]\nrole = "{role}"\nhttp_port = {http}\ndns_port = {dns}\n'
                text += f"grpc_port = {grpc if xds else 0}\n"
                text += f"rpc_port = {rpc}\n" if role == "server" else ""
                if role == "server" and number <= len(peering_ports):
                    text += f"peering_port = {peering_ports[number - 1]}\n"
        path = directory / "cluster.toml"
        path.write_text(text)
        config = parse_config(text, path)
        pki.ensure_local_pki(config)
        datacenter = self.datacenters[label] = Datacenter(config, token, self._session)
        return datacenter

    async def wait_for_mesh(self, *, down: str = "") -> None:
        """Wait until all running datacenters are linked to each other, and only the links of ``down`` are down."""
        running = [datacenter for datacenter in self.datacenters.values() if datacenter.nodes]
        for own in running:
            others = (other.name for other in running if other is not own)
            await own.wait_for_links({name: "down" if down in (name, own.name) else "up" for name in others})

    async def partition(self, name: str) -> None:
        """Drop all traffic between a datacenter and the others, and wait until they have noticed."""
        for server in self[name].servers.values():
            server.faults.block(f"*.{other}" for other in self.datacenters if other != name)
        await self.wait_for_mesh(down=name)

    async def heal(self) -> None:
        """End the partition, and wait until all links are up."""
        for datacenter in self.datacenters.values():
            for server in datacenter.servers.values():
                server.faults.block(())
        await self.wait_for_mesh()

    async def close(self) -> None:
        """Stop all nodes at the end of a test."""
        for datacenter in self.datacenters.values():
            skip_leadership_transfer(datacenter.servers.values())
        await asyncio.gather(*(datacenter.stop() for datacenter in self.datacenters.values()))


@contextlib.asynccontextmanager
async def federation(
    directory: Path,
    *,
    datacenters: int = 2,
    servers: int = 1,
    clients: int = 0,
    acl: bool = False,
    xds: bool = False,
    settings: Mapping[str, str] | None = None,
) -> AsyncIterator[Federation]:
    """Run ``dc1``, ``dc2``, … with all links up. ``settings``: by datacenter; see `Federation.add`."""
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=PATIENCE_S)) as session:
        made = Federation(directory, session)
        try:
            for name in (f"dc{number}" for number in range(1, datacenters + 1)):
                extra, join = (settings or {}).get(name, ""), "" if name == "dc1" else "dc1"
                made.add(name, servers=servers, clients=clients, acl=acl, xds=xds, settings=extra, join=join)
            await asyncio.gather(*(datacenter.start() for datacenter in made.datacenters.values()))
            await made.wait_for_mesh()
            yield made
        finally:
            await made.close()
