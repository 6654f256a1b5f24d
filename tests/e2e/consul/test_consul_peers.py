"""Consul's built-in proxy and Connect.Native apps, whose certificates have no instance id."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.consul.peer import consul_peer
from tests.support.sidecars.agentless import Mesh, digest, hang_up
from tests.support.trust.certs import TRUST_DOMAIN

pytestmark = pytest.mark.external

BACKEND = f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/backend"
WEB = f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/web"


def endpoint(port: int) -> Endpoint:
    return Endpoint("node", "127.0.0.1", port, "backend", "backend-1")


async def test_a_sidecar_calls_a_consul_proxy(tmp_path: Path) -> None:
    async with Mesh() as mesh:
        app = await mesh.app()
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        async with consul_peer(tmp_path, mesh.ca, "backend", "serve", f"127.0.0.1:{app.port}") as port:
            await client.route("backend", endpoint(port))
            for _ in range(3):
                assert await client.ask(b"hello\n") == b"hello\n"
            data = bytes(range(256)) * 4096
            reader, writer = await client.dial()
            writer.write(data)
            assert digest(await asyncio.wait_for(reader.readexactly(len(data)), 10)) == digest(data)
            await hang_up(writer)
            await client.revoke(Revocation("service", "backend"))
            assert await client.ask() == b""


async def test_a_proxy_with_another_services_identity_is_rejected(tmp_path: Path) -> None:
    async with Mesh() as mesh:
        app = await mesh.app()
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        async with consul_peer(tmp_path, mesh.ca, "other", "serve", f"127.0.0.1:{app.port}") as port:
            await client.route("backend", endpoint(port))
            assert await client.ask() == b""


@pytest.mark.parametrize(("protocol", "flags"), [("http", ()), ("http2", ("--http2-prior-knowledge",))])
async def test_a_connect_native_app_serves_requests(tmp_path: Path, protocol: str, flags: tuple[str, ...]) -> None:
    async with Mesh() as mesh, consul_peer(tmp_path, mesh.ca, "backend", "serve-http") as port:
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        await client.route("backend", endpoint(port), protocol=protocol)
        for _ in range(2):
            process = await asyncio.create_subprocess_exec(
                "curl", "-sS", "-m", "20", "-d", "x=1", *flags,
                f"http://127.0.0.1:{client.ports.upstreams['backend']}/", stdout=asyncio.subprocess.PIPE,
            )  # fmt: skip
            said, _ = await process.communicate()
            assert said == f"{'HTTP/2.0' if protocol == 'http2' else 'HTTP/1.1'} {WEB} x=1".encode()


async def test_a_consul_proxy_calls_a_sidecar(tmp_path: Path) -> None:
    async with Mesh() as mesh:
        app = await mesh.app()
        server = await mesh.member("backend", "backend-1", port=app.port)
        await server.allow("web")
        peer = f"127.0.0.1:{server.ports.public_port}"
        async with consul_peer(tmp_path, mesh.ca, "web", "call", peer, BACKEND) as port:

            async def ask() -> bytes:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                try:
                    writer.write(b"hello\n")
                    return await asyncio.wait_for(reader.readline(), 10)
                except ConnectionError:
                    return b""
                finally:
                    await hang_up(writer)

            assert await ask() == b"hello\n"
            # An intention about one instance does not concern a caller that proves none.
            one = Intention(source_name="web-1", source_service="web", destination_name="backend", action="allow")
            await server.push(intentions=(one,))
            assert await ask() == b""
            all_requests = Intention(
                source_name="web", destination_name="backend", permissions=(Permission("allow", HTTPMatch()),)
            )
            await server.push(intentions=(all_requests,))
            assert (await ask()).startswith(b"HTTP/1.1 400"), "where requests are decided it must speak HTTP"
            await server.allow("web")
            await server.revoke(Revocation("service", "web"))
            assert await ask() == b""
            await server.revoke()
            speaks_http2 = msgspec.structs.replace(server.sidecar.config.self, protocol="http2")
            await server.push(self=speaks_http2)
            assert (await ask()).startswith(b"HTTP/1.1 400")
