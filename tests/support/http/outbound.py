"""Shared helpers for tests of HTTP upstreams."""

from typing import Any

from tests.support.http.filter import App
from tests.support.sidecars.agentless import Member, Mesh
from tests.support.traffic import management as support_traffic


async def fleet(mesh: Mesh, *apps: App, config: dict[str, Any] | None = None) -> tuple[Member, list[Member]]:
    servers = []
    for number, app in enumerate(apps):
        made = await mesh.app(app.handle)
        server = await mesh.member("backend", f"backend-{number}", port=made.port)
        await server.allow("web")
        servers.append(server)
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", *(server.endpoint for server in servers), protocol="http", config=config or {})
    return client, servers


async def ask(client: Member, *requests: bytes, on: support_traffic.Streams | None = None) -> list[tuple[int, bytes]]:
    """Send requests in sequence on one connection (a new one by default); return each status and body."""
    return [(status, body) for status, _, body in await support_traffic.ask(client, *requests, on=on)]


def get(path: str = "/") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: backend\r\n\r\n".encode()
