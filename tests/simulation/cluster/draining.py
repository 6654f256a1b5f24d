"""An instance is drained and then deregistered while it has a call."""

import socket
from contextlib import suppress
from functools import partial

from tests.simulation.cluster import checks, operations
from tests.simulation.cluster.hosts import Failed
from tests.simulation.cluster.mesh import UPSTREAM_PORTS, Instance
from tests.simulation.cluster.verdict import Invariant, require, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import sleep

DRAIN_S = 8


def check_drain(world: World) -> None:
    mesh = world.mesh
    checks.check_convergence(world)
    caller = mesh.instances("web")[0].host
    operations.finalize_upgrade(world, caller)
    if not mesh.is_allowed:
        operations.flip_intention(world, caller)
    world.insist(partial(caller.put, "config", {"Kind": "mesh", "DrainTimeout": f"{DRAIN_S}s"}))
    world.add_instance(world.random.choice(world.hosts), "api")
    checks.check_calls(world)
    with world.traffic.suspended():
        try:
            instance = caller.call(partial(_leave_during_a_call, world))
        except Failed as error:
            violate(Invariant.DRAIN, str(error))
        world.insist(partial(mesh.undeploy, instance))


def _leave_during_a_call(world: World) -> Instance:
    with socket.create_connection(("127.0.0.1", UPSTREAM_PORTS["web"]), timeout=5) as connection:
        id = _ask(connection)
        (instance,) = (item for item in world.mesh.instances("api") if item.id == id)
        drain = instance.host.execute(["drain", id, "-timeout", "1s"])
        require("1 open TCP connection from web" in drain.stderr.getvalue(), "lictor drain does not see the call")
        require(_ask(connection), f"lictor drain has closed the call to {id}")
        instance.host.put(f"agent/service/deregister/{id}")
        sleep(DRAIN_S / 2)
        require(_ask(connection), f"the deregistration of {id} has closed its call")
        if world.random.random() < 0.5:
            world.mesh.is_allowed = False
            world.mesh.write_intention(instance.host)
            sleep(1)
        else:
            sleep(DRAIN_S / 2 + 1)
        require(not _ask(connection), f"the call to {id} outlasts its intention or the drain time")
    return instance


def _ask(connection: socket.socket) -> str:
    with suppress(ConnectionError):
        connection.sendall(b"hello")
        return connection.recv(100).decode()
    return ""
