"""Servers that are empty, abandoned, a copy or behind. They must do no more harm than no servers.

`tests.simulation.cluster.policies` judges the proxies throughout.
"""

import math
import shutil
from contextlib import suppress
from functools import partial

from tests.simulation.cluster import checks, disasters, faults, operations
from tests.simulation.cluster.following import Recovery
from tests.simulation.cluster.hosts import AGENT, Failed, Host
from tests.simulation.cluster.installations import SERVERS_NAME, Setup
from tests.simulation.cluster.mesh import call
from tests.simulation.cluster.policies import Stamps
from tests.simulation.cluster.verdict import Invariant, eventually, require, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, sleep
from tests.simulation.system.network import NETWORK

EXPOSURE_S = 20.0
"""Enough for an agent to give up on its servers, and to find others."""
CACHE_S = 3.0
"""Enough for an agent to store what its proxies have."""
NARROW_BYTES_PER_S = 1e6 / 8
LARGE_WRITES = 8
LARGE_BYTES = 60_000


def return_without_disks(world: World, target: Host) -> None:
    """All servers lose their data, and start an empty cluster, while their sidecars keep running.

    The operator usually restores a backup, but may also give the hosts to the empty cluster.
    """
    first = world.servers[0]
    _add_caller_on_client(world)
    with disasters.losing_writes(world) as recovery:
        _choose_intention(world, first)
        operations.back_up(world, first)
        _stamp_everywhere(world, first)
        services = {host: host.services.disable(AGENT) for host in world.servers}
        for host, service in services.items():
            shutil.rmtree(host.directory / "data")
            world.registrations.forget(host)
            host.services.enable(AGENT, service)
        if is_set_up := isinstance(world.installation, Setup):
            world.insist(partial(first.run, f"operator raft new-cluster {world.installation.offline_flags(first)}"))
        _await_leader(first)
        if not is_set_up:  # as if they were in the configuration
            disasters.add_services(world, world.servers)
        _expose(world, world.servers)
        if is_set_up or world.random.random() < 0.6:
            with recovery.on(first):
                world.insist(partial(world.installation.restore, first, world.backup.file))
        else:
            _keep_empty_cluster(world, first)
        disasters.add_services(world, world.servers)


def _keep_empty_cluster(world: World, server: Host) -> None:
    world.backup = None
    world.clients.forget_cluster()
    world.insist(partial(world.mesh.write_intention, server))
    _take_hosts(world, server, kept=frozenset())


def _take_hosts(world: World, server: Host, kept: Stamps) -> None:
    recovery = Recovery(world, kept)
    with recovery.on(server):
        world.insist(partial(server.run, "operator raft take-hosts"))
    recovery.await_hosts()


def boot_abandoned_majority(world: World, survivor: Host) -> None:
    """The servers that a forced recovery has replaced boot again, and elect a leader. Then the survivor stops.

    The operator usually starts it again, but may also return to the old cluster.
    """
    if not survivor.is_server or len(world.servers) < 3:
        return
    others = [host for host in world.servers if host is not survivor]
    with disasters.losing_writes(world) as recovery:
        for host in others:
            host.power_off()
        service = survivor.services.disable(AGENT)
        with recovery.on(survivor):
            disasters.recover(world, survivor, service)
        recovery.await_hosts()
        _choose_intention(world, survivor)
        for host in others:
            host.power_on()
        _await_leader(others[0])
        service = survivor.services.disable(AGENT)
        _expose(world, others)
        if world.random.random() < 0.7:
            survivor.services.enable(AGENT, service)
            discarded = others
        else:
            _take_hosts(world, others[0], recovery.kept)
            survivor.power_off()
            survivor.services.enable(AGENT, service)
            discarded = [survivor]
        for host in discarded:
            host.power_off()
        disasters.boot_without_data(world, discarded)
        disasters.add_services(world, discarded)


def run_drill(world: World, target: Host) -> None:
    """A backup is restored on a spare host that the agents can find. Then their own servers are cut off."""
    checks.check_convergence(world)
    with world.traffic.suspended(), world.clients.suspended():
        operations.back_up(world, world.a_server())
        _choose_intention(world, world.a_server())
        drill = world.new_host(is_server=True)
        world.hosts.remove(drill)
        world.insist(partial(world.installation.copy, drill, world.backup.file))
        addresses = NETWORK.names[SERVERS_NAME]
        NETWORK.names[SERVERS_NAME] = lambda: [*addresses(), drill.address]
        _redirect_agents(world, [*world.servers, drill])
        for host in world.servers:
            world.inject(faults.isolation, host, duration_s=None)
        _expose(world, [drill])
        checks.check_convergence(world)
        drill.power_off()
        NETWORK.names[SERVERS_NAME] = addresses
        _redirect_agents(world, world.servers)
    checks.check_calls(world)


def restart_without_quorum(world: World, lagging: Host) -> None:
    """Only a server that has missed the last writes runs, and the client agents restart. It still serves reads."""
    if not lagging.is_server or len(world.servers) < 3:
        return
    checks.check_convergence(world)
    others = [host for host in world.servers if host is not lagging]
    with world.traffic.suspended():
        lagging.power_off()
        _choose_intention(world, others[0])
        for host in others:
            world.inject(faults.power_loss, host, duration_s=None)
        sleep(1)
        lagging.power_on()
        sleep(world.random.choice((0, checks.DETECTION_S)))
        for host in _agents(world):
            _restart_agent(world, host)
        _expose(world, [lagging])
        eventually(Invariant.AVAILABILITY, partial(_require_stale_read, lagging), 0)
        checks.check_convergence(world)
    checks.check_calls(world)


def catch_up_slowly(world: World, host: Host) -> None:
    """A server with a running sidecar loses its Raft data, and copies the log over a narrow link."""
    if not host.is_server or len(world.servers) < 3:
        return
    operations.prepare_data_loss(world, host)
    if all(item.host is not host for item in world.mesh.instances("api")):
        world.add_instance(host, "api")
    for number in range(LARGE_WRITES):
        world.insist(partial(host.put, "kv/large", str(number) * LARGE_BYTES))
    _stamp_everywhere(world, host)
    key = world.insist(partial(world.clients.write, host))
    service = host.services.disable(AGENT)
    shutil.rmtree(next(host.directory.glob("**/raft")))
    host.bytes_per_s = NARROW_BYTES_PER_S
    host.services.enable(AGENT, service)
    for _ in range(int(EXPOSURE_S)):
        with suppress(Failed):
            if host.get(f"kv/{key}?stale") is None:
                violate(Invariant.DURABILITY, f"while {host.name} catches up, a stale read lacks {key}")
        sleep(1)
    host.bytes_per_s = math.inf
    checks.check_convergence(world)
    checks.check_calls(world)


def _agents(world: World) -> list[Host]:
    return [host for host in world.hosts if not host.is_server]


def _add_caller_on_client(world: World) -> None:
    if all(item.host.is_server for item in world.mesh.instances("web")):
        world.add_instance(_agents(world)[0], "web")
        checks.check_calls(world)


def _redirect_agents(world: World, servers: list[Host]) -> None:
    for host in _agents(world):
        world.insist(partial(world.installation.redirect, host, servers))


def _restart_agent(world: World, host: Host) -> None:
    if world.random.random() < 0.5:
        operations.restart(world, host)
    else:
        world.inject(faults.crash, host, duration_s=0.5)


def _await_leader(server: Host) -> None:
    eventually(Invariant.PROCEDURE, lambda: require(server.get("status/leader"), f"{server.name} has no leader"))


def _require_stale_read(server: Host) -> None:
    require(server.get("catalog/nodes?stale"), f"{server.name} lists no nodes without a quorum")


def _choose_intention(world: World, server: Host) -> None:
    """Allow or deny the calls, and wait until every host that runs has stored that."""
    world.mesh.is_allowed = world.random.random() < 0.5
    world.insist(partial(world.mesh.write_intention, server))
    _stamp_everywhere(world, server)


def _stamp_everywhere(world: World, server: Host) -> None:
    world.insist(partial(world.policies.stamp, server))
    for host in world.hosts:
        eventually(Invariant.PROXIES, partial(world.policies.require_current, host))
    sleep(CACHE_S)


def _expose(world: World, wrong: list[Host]) -> None:
    """Leave the client agents with these servers. Calls must go on as before, and no write may succeed."""
    deadline = KERNEL.now + EXPOSURE_S
    while KERNEL.now < deadline:
        for caller in world.mesh.live_instances("web"):
            if not caller.host.is_server:
                _judge_call(world, caller.host)
        sleep(1)
    for host in _agents(world):
        with suppress(Failed):
            host.put("kv/misdirected", host.name)
            names = ", ".join(server.name for server in wrong)
            violate(Invariant.ONE_CLUSTER, f"a write through {host.name} succeeds, although it reaches only {names}")


def _judge_call(world: World, host: Host) -> None:
    """Only instances on client hosts count: a server's sidecar may be off, or have started on the wrong state."""
    instances = world.mesh.instances("api")
    on_clients = [item.id for item in instances if not item.host.is_server]
    reached = ""
    with suppress(Failed):
        reached = host.call(call)
    if not world.mesh.is_allowed and reached in on_clients:
        violate(Invariant.DESTINATION, f"a call on {host.name} reaches {reached}, although it was denied before")
    if world.mesh.is_allowed and not reached and len(on_clients) == len(instances) and not world.mesh.broken:
        violate(Invariant.CALLS, f"a call on {host.name} fails, although only the servers have changed")


DISASTERS = (return_without_disks, boot_abandoned_majority, run_drill)
"""These need the keys with which the cluster has started."""
LAGS = (restart_without_quorum, catch_up_slowly)
