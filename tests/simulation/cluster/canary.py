"""Bad versions are rolled out, and the leader dies before it has enough calls to decide."""

import http.client
import itertools
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

from tests.simulation.cluster import checks, faults, operations
from tests.simulation.cluster.hosts import Host, Service
from tests.simulation.cluster.program import lictor
from tests.simulation.cluster.verdict import Invariant, eventually, require
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import sleep

PORTS = {"guest": 9500, "good": 9501, "failing": 9502, "slow": 9503, "dying": 9504}
UPSTREAM_PORT = 7500
MIN_CALLS = 60
WITHDRAWAL_S = 30
WARM_UP_ROUNDS_S = 24
"""A slow version gets two more measurements."""


def check_canary(world: World) -> None:
    checks.check_convergence(world)
    host = next((item for item in world.hosts if not item.is_server), world.hosts[0])
    operations.finalize_upgrade(world, host)
    for entry in (
        {"Kind": "service-defaults", "Protocol": "http"},
        {"Kind": "service-intentions", "Sources": [{"Name": "guest", "Action": "allow"}]},
    ):
        world.insist(partial(host.put, "config", entry | {"Name": "shop"}))
    for id in ("good", "guest"):
        world.insist(partial(_deploy, host, id))
    eventually(Invariant.PROXIES, partial(_require_only_good, host))
    for version in ("failing", "slow", "dying"):
        _roll_out(world, host, version)
    for id in PORTS:
        world.insist(partial(_undeploy, host, id))
    world.insist(partial(host.run, "canary reset shop"))


def _roll_out(world: World, host: Host, version: str) -> None:
    flags = f"-to version={version} -steps 25 -min-calls {MIN_CALLS} -warm-up 10s"
    world.insist(partial(host.run, f"canary start shop {flags}"))
    world.insist(partial(_deploy, host, version))
    host.services.enable("load", Service(_keep_calling))
    eventually(Invariant.CANARY, lambda: require(_status(host)["Canary"]["Calls"] > MIN_CALLS / 6, "too few calls"))
    if version == "dying":
        host.services.disable(version)
    if (leader := world.leader()) not in (None, host):
        world.inject(faults.power_loss, leader, None if len(world.servers) > 2 else 3)
    started_at = time.monotonic()
    limit_s = WITHDRAWAL_S + (WARM_UP_ROUNDS_S if version == "slow" else 0)
    reason = eventually(Invariant.CANARY, partial(_require_rollback, host), limit_s)
    world.narrate(f"{version} is withdrawn after {time.monotonic() - started_at:.0f} s: {reason}")
    host.services.disable("load")
    eventually(Invariant.CANARY, partial(_require_only_good, host), 2)
    world.heal()
    checks.check_convergence(world)


def _status(host: Host) -> Any:
    return host.get("canary/shop")


def _require_rollback(host: Host) -> str:
    status = _status(host)
    require(status["State"] == "rolled-back", f"the rollout is still {status}")
    return str(status["Reason"])


def _require_only_good(host: Host) -> None:
    reached = host.call(lambda: {_call() for _ in range(20)})
    require(reached == {"good"}, f"calls reach {sorted(reached)}")


def _deploy(host: Host, id: str) -> None:
    """Register an instance without a health check, so that only calls reveal a dead app."""
    upstreams = [{"DestinationName": "shop", "LocalBindPort": UPSTREAM_PORT}] if id == "guest" else []
    definition = {
        "Name": "guest" if upstreams else "shop",
        "ID": id,
        "Port": PORTS[id],
        "Meta": {"version": id},
        "Connect": {"SidecarService": {"Port": PORTS[id] + 11000, "Proxy": {"Upstreams": upstreams}}},
    }
    host.services.enable(id, Service(partial(_serve, id)))
    host.put("agent/service/register", definition)
    sidecar = partial(lictor, ["connect", "-sidecar-for", id])
    host.services.enable(f"sidecar@{id}", Service(sidecar, {"LICTOR_HTTP_TOKEN": host.token}))


def _undeploy(host: Host, id: str) -> None:
    host.services.disable(f"sidecar@{id}")
    if id in host.get("agent/services"):
        host.put(f"agent/service/deregister/{id}")
    host.services.disable(id)


def _serve(id: str) -> None:
    statuses = itertools.cycle((200, 200, 200, 200, 500 if id == "failing" else 200))
    listener = socket.create_server(("127.0.0.1", PORTS[id]))
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=_respond, args=(connection, id, statuses), daemon=True).start()


def _respond(connection: socket.socket, id: str, statuses: Iterator[int]) -> None:
    with connection, suppress(OSError):
        while connection.recv(10_000):
            sleep(0.06 if id == "slow" else 0.02)
            connection.sendall(f"HTTP/1.1 {next(statuses)} -\r\nContent-Length: {len(id)}\r\n\r\n{id}".encode())


def _keep_calling() -> None:
    while True:
        _call()
        sleep(0.02)


def _call() -> str:
    with closing(http.client.HTTPConnection("127.0.0.1", UPSTREAM_PORT, timeout=5)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()
