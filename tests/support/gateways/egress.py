"""External servers, and a terminating gateway that routes to them."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, ExternalTls
from raftstate.model.proxy.sidecar import Endpoint, ListenerCertificate
from tests.support.gateways.ingress import certificate_for, stored
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Handler, Member, Mesh, allow, echo


def server_tls(folder: Path, certificate: ListenerCertificate, **wants: Any) -> ssl.SSLContext:
    """Return a TLS context for a server that presents this certificate. ``clients`` in ``wants`` is a CA file against
    which client certificates are verified.
    """
    paths = stored(certificate, folder)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=wants.get("clients"))
    context.load_cert_chain(paths.certificate, paths.private_key)
    if "clients" in wants:
        context.verify_mode = ssl.CERT_REQUIRED
    return context


@asynccontextmanager
async def serving_tls(context: ssl.SSLContext | None, handler: Handler = echo, port: int = 0) -> AsyncIterator[int]:
    """Serve on loopback, over TLS if a context is given; yield the port. On exit, wait until all connections close.

    This accepts the sockets itself, because asyncio's server does not expose those that are still in a handshake.
    """
    loop = asyncio.get_running_loop()
    connections: dict[socket.socket, asyncio.Task[None]] = {}

    async def serve(connection: socket.socket) -> None:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
        writer = asyncio.StreamWriter(transport, protocol, reader, loop)
        try:
            if handler is not echo:
                await handler(reader, writer)
            while data := await reader.read(65536):  # asyncio's TLS has no half-close, which `echo` uses
                writer.write(data)
                await writer.drain()
        finally:
            writer.close()
            await writer.wait_closed()

    async def serve_until_closed(connection: socket.socket) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            await serve(connection)

    def accept() -> None:
        with suppress(BlockingIOError, ConnectionAbortedError):
            connection, _ = listener.accept()
            connections[connection] = loop.create_task(serve_until_closed(connection))

    with socket.create_server(("127.0.0.1", port)) as listener:
        listener.setblocking(False)
        loop.add_reader(listener, accept)
        try:
            yield listener.getsockname()[1]
        finally:
            loop.remove_reader(listener)
            listener.close()
            for connection in connections:
                with suppress(OSError):  # it is already closed
                    connection.shutdown(socket.SHUT_RDWR)
            async with asyncio.timeout(PATIENCE_S):
                await asyncio.gather(*connections.values())


def trusting(folder: Path, *names: str, **age: float) -> tuple[ListenerCertificate, ExternalTls]:
    """Return a certificate for these names, and gateway TLS settings that trust it."""
    folder.mkdir(exist_ok=True)
    certificate = certificate_for(*names, **age)
    authority = folder / "ca.pem"
    authority.write_text(certificate.certificate)
    return certificate, ExternalTls(ca_file=str(authority))


class Egress:
    """The terminating gateway ``egress``, and the service ``web`` that calls through it."""

    def __init__(self, gateway: Member, caller: Member) -> None:
        self.gateway, self.caller = gateway, caller

    async def lead(self, *services: ExternalService, route: bool = True) -> None:
        """Route calls to these services. The upstream of ``web`` is the first one."""
        await self.gateway.push(external=services)
        if route:
            await self.caller.route("backend", self.endpoint(services[0].name))

    def endpoint(self, service: str) -> Endpoint:
        port = self.gateway.ports.public_port
        return Endpoint("node", "127.0.0.1", port, service, self.gateway.instance, gateway="egress")


@asynccontextmanager
async def egress(mesh: Mesh, **options: Any) -> AsyncIterator[Egress]:
    """A gateway with no external services yet."""
    gateway = await mesh.member("egress", "egress-1", options=options)
    yield Egress(gateway, await mesh.member("web", "web-1", upstreams=("backend",)))


def outside(name: str, port: int, *, host: str = "127.0.0.1", **fields: Any) -> ExternalService:
    """Return an external service that ``web`` may call."""
    return ExternalService(
        name, endpoints=(ExternalEndpoint(host, port),), **{"intentions": (allow("web", name),), **fields}
    )
