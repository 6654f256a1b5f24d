"""A pod's sidecar serves ports that nothing declares, under the same intentions as the others."""

from unittest.mock import patch

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.model.rows.ports import numbered_port
from tests.support.sidecars.agentless import Mesh, naming
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_an_unlisted_port_is_served_only_at_a_pods_address_and_with_an_intention(mesh: Mesh) -> None:
    client, server, listed = await mesh.pair()
    first = await mesh.app(naming("first"))
    second = await mesh.app(naming("second"))

    async def call(port: int) -> bytes:
        await client.route("backend", replace(server.endpoint, port_name=numbered_port(port)))
        return await client.ask()

    await server.push(self=replace(server.sidecar.config.self, other_ports_protocol="tcp"))
    assert await call(first.port) == b"", "ports on loopback are private"
    with (
        patch.object(SidecarSelf, "has_app_on_loopback", False),
        patch("proxy.roles.named_ports.UNLISTED_PORTS_MAX", 2),
    ):
        assert await call(listed.port) == b"", "a second name would bypass the intentions for its first"
        assert await call(1) == b""
        assert b"second" in await call(second.port)
        assert b"first" in await call(first.port)
        await server.allow()
        assert await call(first.port) == b""
