"""A node's HTTP API over a LocalBackend, with a small certificate authority, for tests."""

import datetime
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from node.agent.agent import LocalAgent
from node.agent.servers.backend import RpcBackend
from node.api.http.app import create_app, create_runner
from node.api.http.requests.context import HttpOptions
from node.api.http.server.front.guards import FrontOptions
from node.api.http.server.front.runner import FrontRunner
from node.backend.acl.access_control import AccessControl
from node.config.agent_options import AgentOptions
from node.errors import BadRequest
from raftstate.model.rows.certificates import CARoot
from raftstate.model.values.identity import SpiffeId
from raftstate.state import commands
from raftstate.state.envelope import MalformedCommand
from tests.support.api.local_backend import LocalBackend
from tests.support.promises import PATIENCE_S

TRUST_DOMAIN = "11111111-2222-3333-4444-555555555555.consul"


class TestCa:
    """A root CA that signs every request, since these tests are not about CA policy."""

    __test__ = False

    def __init__(self, lifetime_s: float = 3600.0) -> None:
        self.lifetime_s = lifetime_s
        self.ahead_s = 0.0
        """How far the authority's clock is ahead."""
        self.signed: list[tuple[str, str]] = []
        self.new_root()

    def new_root(self) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"test root {time.monotonic_ns()}")])
        now = datetime.datetime.now(datetime.UTC)
        self.cert = (
            x509.CertificateBuilder()
            .subject_name(self.name)
            .issuer_name(self.name)
            .public_key(self.key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(minutes=1))
            .not_valid_after(now + datetime.timedelta(days=1))
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .sign(self.key, hashes.SHA256())
        )

    def root(self) -> CARoot:
        pem = self.cert.public_bytes(serialization.Encoding.PEM).decode()
        digest = self.cert.fingerprint(hashes.SHA1()).hex(":")
        return CARoot(id=digest, name="test root", root_cert=pem)

    def sign(self, csr_pem: str, service: str, instance: str) -> str:
        self.signed.append((service, instance))
        csr = x509.load_pem_x509_csr(csr_pem.encode())
        now = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=self.ahead_s)
        uri = SpiffeId(trust_domain=TRUST_DOMAIN, service=service).uri()
        certificate = (
            x509.CertificateBuilder()
            .subject_name(csr.subject)
            .issuer_name(self.name)
            .public_key(csr.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(seconds=1))
            .not_valid_after(now + datetime.timedelta(seconds=self.lifetime_s))
            .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=True)
            .sign(self.key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM).decode()


class SigningBackend(LocalBackend):
    """LocalBackend with a CA, and a switch that makes the cluster unreachable."""

    def __init__(self, ca: TestCa, node: str = "local") -> None:
        super().__init__(node)
        self.ca = ca
        self.away: Exception | None = None
        """While set, writes and signings fail with it."""
        self.applied: list[Any] = []
        self.restored = b""

    async def apply(self, command: Any, **kwargs: Any) -> Any:
        if self.away is not None:
            raise self.away
        self.applied.append(command)
        try:
            return await super().apply(command, **kwargs)
        except (OverflowError, MalformedCommand) as error:
            # As the backends of servers and agents do.
            raise BadRequest(f"the command cannot be encoded: {error}") from error

    async def sign_leaf(
        self, csr_pem: str, *, service: str, instance: str = "", api_names: tuple[str, ...] = ()
    ) -> str:
        if self.away is not None:
            raise self.away
        return self.ca.sign(csr_pem, service, instance)

    async def snapshot_restore(self, chunks: AsyncIterator[bytes], *, foreign: bool = False) -> str:
        self.restored_foreign = foreign
        self.restored = b"".join([chunk async for chunk in chunks])
        return ""

    async def use_root(self) -> None:
        await self.apply(commands.SetCAConfig(config={"LeafCertTTL": "72h"}, trust_domain=TRUST_DOMAIN))
        await self.apply(commands.AddCARoot(self.ca.root(), sealed_key=b"sealed"))


@dataclass
class Node:
    """One node under test."""

    backend: SigningBackend
    agent: LocalAgent
    http: aiohttp.ClientSession
    url: str
    runner: FrontRunner
    streams: list[aiohttp.ClientResponse] = field(default_factory=list)
    """Answers without an end, closed with the node."""

    @property
    def port(self) -> int:
        return int(self.runner.addresses[0][1])

    async def get(self, path: str, **kwargs: Any) -> Any:
        async with self.http.get(self.url + path, **kwargs) as answer:
            assert answer.status == 200, (answer.status, await answer.text())
            assert answer.content_type == "application/json"
            return await answer.json()

    async def stream(self, path: str, body: Any, status: int = 200, **headers: str) -> aiohttp.ClientResponse:
        """Start a request with an endless response, such as a sidecar's configuration stream."""
        answer = await self.http.post(self.url + path, json=body, headers=headers)
        self.streams.append(answer)
        assert answer.status == status, await answer.text()
        return answer

    async def put(self, path: str, body: Any = None, *, status: int = 200, **kwargs: Any) -> str:
        async with self.http.put(self.url + path, json=body, **kwargs) as answer:
            text = await answer.text()
            assert answer.status == status, (answer.status, text)
            return text


def options(directory: Path, node: str = "n1", **changes: Any) -> AgentOptions:
    defaults: dict[str, Any] = {"address": "127.0.0.1", "data_dir": directory, "register_wait_s": 2.0}
    return AgentOptions(node=node, **defaults | changes)


@asynccontextmanager
async def serving(
    directory: Path,
    *,
    backend: SigningBackend | None = None,
    http_options: HttpOptions | None = None,
    front_options: FrontOptions | None = None,
    access: AccessControl | None = None,
    **changes: Any,
) -> AsyncIterator[Node]:
    """Run an agent and its API on a free port."""
    own = backend is None
    if backend is None:
        backend = SigningBackend(TestCa())
        await backend.use_root()
    agent = LocalAgent(backend, options(directory, **changes), access, membership=None)
    if isinstance(backend, RpcBackend):  # as in a node's process
        backend.on_new_connection = agent.applied_reports.on_new_connection
    await agent.start()
    runner = create_runner(create_app(agent, http_options), front_options)
    await runner.setup()
    from aiohttp import web

    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    port = runner.addresses[0][1]
    session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PATIENCE_S))
    node = Node(backend, agent, session, f"http://127.0.0.1:{port}", runner)
    try:
        yield node
    finally:
        for stream in node.streams:
            stream.close()
        await session.close()
        await agent.stop()
        await runner.cleanup()
        if own:
            await backend.close()
