"""A running sidecar's upstreams and addresses follow its registration without closing open connections."""

import asyncio

import msgspec
import pytest

from raftstate.model.proxy.sidecar import SidecarUpstream
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Member, Mesh, echo, hang_up
from tests.support.timing.loops import with_mesh


async def still_echoes(call: tuple[asyncio.StreamReader, asyncio.StreamWriter]) -> bool:
    reader, writer = call
    writer.write(b"again\n")
    async with asyncio.timeout(10):
        return await reader.readline() == b"again\n"


def to_backend(client: Member, server: Member, **fields: object) -> SidecarUpstream:
    spec = SidecarUpstream(
        "backend", "backend", "127.0.0.1", client.ports.upstreams["backend"], endpoints=(server.endpoint,)
    )
    return msgspec.structs.replace(spec, **fields)


@with_mesh
async def test_removing_an_upstream_leaves_its_open_call_running(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    call = await client.talk()
    await client.push(upstreams=())
    with pytest.raises(ConnectionRefusedError):
        await client.dial()
    assert await still_echoes(call)
    await client.push(upstreams=(to_backend(client, server),))
    assert await client.ask() == b"hi\n"
    assert await still_echoes(call)
    await hang_up(call[1])


@with_mesh
async def test_an_upstream_moves_to_another_port_and_may_get_another_name(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    call, old = await client.talk(), client.ports.upstreams["backend"]
    (new,) = free_ports(1)
    await client.push(upstreams=(to_backend(client, server, bind_port=new),))
    with pytest.raises(ConnectionRefusedError):
        await client.dial()
    client.ports.upstreams["backend"] = new
    assert await client.ask() == b"hi\n"
    await client.push(upstreams=(to_backend(client, server, name="api", bind_port=new),))
    assert await client.ask() == b"hi\n"
    assert client.sidecar.context.ports.numbers() == {"api": new}
    assert old != new
    assert await still_echoes(call)
    await hang_up(call[1])


@with_mesh
async def test_a_changed_upstream_routes_new_calls_to_the_other_service(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()

    async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"other\n")

    app = await mesh.app(other)
    second = await mesh.member("orders", "orders-1", port=app.port)
    await second.allow("web")
    call = await client.talk()
    await client.push(upstreams=(to_backend(client, second, service="orders"),))
    assert await client.ask() == b"other\n"
    await asyncio.sleep(0.7)  # longer than the calls of a deregistered instance have
    assert await still_echoes(call)
    await hang_up(call[1])


@with_mesh
async def test_a_port_that_cannot_be_opened_is_reported_and_retried(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    taken = await mesh.app(echo)
    await client.push(upstreams=(to_backend(client, server, bind_port=taken.port),))
    assert f"cannot listen on 127.0.0.1:{taken.port}" in client.sidecar.report().error
    await taken.stop()
    mesh.apps.remove(taken)
    await client.sidecar._tick(0.0, sweep=True)
    assert not client.sidecar.report().error
    client.ports.upstreams["backend"] = taken.port
    assert await client.ask() == b"hi\n"


@with_mesh
async def test_a_sidecar_listens_on_its_registered_address(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    call, old = await client.talk(), server.endpoint
    me = server.sidecar.config.self
    assert me is not None
    (new,) = free_ports(1)
    await server.push(self=msgspec.structs.replace(me, listen_address="127.0.0.1"))
    await server.push(self=msgspec.structs.replace(me, listen_address="127.0.0.1", public_port=new))
    assert await client.ask() == b"hi\n"  # its caller does not know yet
    await client.route("backend", msgspec.structs.replace(old, port=new))
    assert await client.ask() == b"hi\n"
    assert server.sidecar.report().error == ""
    await hang_up(call[1])
