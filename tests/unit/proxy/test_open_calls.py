"""A proxy counts the inbound connections that a drain waits for."""

from raftstate.model.proxy.draining import OpenCalls
from tests.support.nodes.small_mesh import poll
from tests.support.sidecars.agentless import Mesh
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_a_connection_counts_at_its_destination_until_it_closes(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    writers = [(await client.talk())[1] for _ in range(2)]
    assert await server.sidecar.open_calls() == OpenCalls({"web": 2}, activity=2)
    assert await client.sidecar.open_calls() == OpenCalls()
    for writer in writers:
        writer.close()
    assert (await poll(server.sidecar.open_calls, lambda calls: not calls.count)).activity == 2
