"""Recoveries that lose acknowledged writes, while the client agents and their sidecars keep running.

The servers then use indexes again that the agents have already seen. Each step follows the manual.
"""

import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.simulation.cluster import checks, operations
from tests.simulation.cluster.faults import isolation
from tests.simulation.cluster.following import FOLLOW_S, Recovery
from tests.simulation.cluster.hosts import AGENT, Host, Service
from tests.simulation.cluster.installations import Setup
from tests.simulation.cluster.mesh import call
from tests.simulation.cluster.verdict import Invariant, eventually, require
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, sleep

LOST_WRITES = 150


def rebuild_cluster(world: World, target: Host) -> None:
    """Lose all servers for good, and restore a backup into a new cluster."""
    with losing_writes(world) as recovery:
        operations.back_up(world, world.a_server())
        _write_what_is_lost(world, world.a_server())
        lost = world.servers
        for host in lost:
            world.retire(host)
        first, *others = [world.new_host(is_server=True, name=host.name, address=host.address) for host in lost]
        if is_set_up := isinstance(world.installation, Setup):
            with recovery.on(first):
                world.insist(partial(world.installation.rebuild, first, world.backup.file))
        else:
            world.installation.bootstrap(first)
        for host in others:
            world.insist(partial(world.installation.join, host, first))
        if not is_set_up:
            sleep(world.random.choice((0, 20)))  # the agents reach the empty cluster meanwhile
            with recovery.on(first):
                world.insist(partial(world.installation.restore, first, world.backup.file))
        for host in world.servers:
            world.start_client(host)


def start_empty_and_restore(world: World, target: Host) -> None:
    """All servers lose their data, but keep their credentials. The cluster stays empty for a while."""
    if not isinstance(world.installation, Setup):
        return
    first = world.servers[0]
    with losing_writes(world) as recovery:
        operations.back_up(world, first)
        _write_what_is_lost(world, first)
        for host in world.servers:
            host.power_off()
        boot_without_data(world, world.servers)
        world.insist(partial(first.run, f"operator raft new-cluster {world.installation.offline_flags(first)}"))
        sleep(world.random.choice((0, 90)))
        with recovery.on(first):
            world.insist(partial(world.installation.restore, first, world.backup.file))
        add_services(world, world.servers)


def force_recovery(world: World, survivor: Host) -> None:
    """Continue from a server that has missed the last writes, and rejoin the others without their data."""
    if not survivor.is_server or len(world.servers) < 3:
        return
    others = [host for host in world.servers if host is not survivor]
    with losing_writes(world) as recovery:
        service = survivor.services.disable(AGENT)
        _write_what_is_lost(world, others[0])
        for host in others:
            host.power_off()
        with recovery.on(survivor):
            recover(world, survivor, service)
        boot_without_data(world, others)
        add_services(world, others)


def recover(world: World, survivor: Host, service: Service) -> None:
    """Make a stopped server the only member, and start it."""
    flags = world.installation.offline_flags(survivor)
    world.insist(partial(survivor.run, f"operator raft recover {flags} -peers {survivor.name}"))
    survivor.services.enable(AGENT, service)


def boot_without_data(world: World, hosts: list[Host]) -> None:
    for host in hosts:
        shutil.rmtree(host.directory / "data")
        world.registrations.forget(host)
        host.power_on()


def add_services(world: World, hosts: list[Host]) -> None:
    for instance in (*world.mesh.instances("api"), *world.mesh.instances("web")):
        if instance.host in hosts:
            world.insist(partial(world.mesh.deploy, instance))


def roll_back_servers(world: World, target: Host) -> None:
    """Revert all servers to images of their disks. They may pass the lost indexes before the agents reach them."""
    with losing_writes(world) as recovery:
        for host in world.servers:
            shutil.copytree(host.directory, host.directory.with_suffix(".image"))
        _write_what_is_lost(world, world.a_server())
        if is_overtaken := world.random.random() < 0.5:
            for host in world.hosts:
                if not host.is_server:
                    world.inject(isolation, host, duration_s=None)
        for host in world.servers:
            host.power_off()
        with recovery.on(world.servers[0]):
            for host in world.servers:
                shutil.rmtree(host.directory)
                host.directory.with_suffix(".image").rename(host.directory)
                world.registrations.forget(host)
                host.power_on()
        if is_overtaken:
            _write_many(world, world.a_server(), 2 * LOST_WRITES)
            world.heal()


@contextmanager
def losing_writes(world: World) -> Iterator[Recovery]:
    """Start from a healthy cluster, and check afterwards that everything follows the recovered one."""
    checks.check_convergence(world)
    world.locks.restored_at = math.inf
    with world.mesh.changing(), world.clients.suspended():
        recovery = Recovery(world, world.policies.acknowledged)
        eventually(Invariant.CONVERGENCE, partial(checks.require_replicated, world, world.servers))
        yield recovery
        recovery.await_hosts()
        _check_following(world)
    world.locks.restored_at = KERNEL.now
    checks.check_convergence(world)
    checks.check_caches(world)
    operations.redeploy(world)


def _write_many(world: World, server: Host, count: int) -> None:
    for number in range(count):
        world.insist(partial(server.put, "kv/filler", number))


def _write_what_is_lost(world: World, server: Host) -> None:
    """Let every agent see high indexes in its views, its cache and its watches."""
    _write_many(world, server, LOST_WRITES)
    for is_allowed in (False, True):
        _set_intention(world, server, is_allowed=is_allowed)
    world.insist(partial(world.policies.stamp, server))
    _add_instance(world, server, "lost")
    world.insist(partial(server.put, "kv/watched/lost", KERNEL.now))
    for host in world.hosts:
        if not host.is_server:
            world.insist(partial(world.registrations.change, host))
            eventually(Invariant.WATCH, partial(_require_instance, host, "lost"))


def _set_intention(world: World, server: Host, *, is_allowed: bool) -> None:
    world.mesh.is_allowed = is_allowed
    world.insist(partial(world.mesh.write_intention, server))


def _add_instance(world: World, server: Host, name: str) -> None:
    body = {"Node": "external", "Address": "10.0.9.9", "Service": {"Service": "db", "ID": name}}
    world.insist(partial(server.put, "catalog/register", body))


def _require_instance(host: Host, name: str) -> None:
    for mode in ("cached", "stale"):
        listed = [row["Service"]["ID"] for row in host.get(f"health/service/db?{mode}")]
        require(listed == [name], f"a {mode} read on {host.name} lists the instances {listed}, not {name}")


def _check_following(world: World) -> None:
    server = world.a_server()
    for host in world.hosts:
        eventually(Invariant.AVAILABILITY, partial(host.get, "kv/filler?consistent"))
    _set_intention(world, server, is_allowed=False)
    _add_instance(world, server, "new")
    eventually(Invariant.FOLLOWING, partial(_require_following, world), FOLLOW_S)
    world.insist(partial(server.put, "catalog/deregister", {"Node": "external"}))
    _set_intention(world, server, is_allowed=True)
    new = world.mesh.new_instance(server, "api")
    world.insist(partial(world.mesh.deploy, new))
    eventually(Invariant.FOLLOWING, world.mesh.require_calls, FOLLOW_S)
    world.insist(partial(world.mesh.undeploy, new))


def _require_following(world: World) -> None:
    for host in world.hosts:
        _require_instance(host, "new")
        world.registrations.require_synced(host)
        world.watches.require_current(host)
    for caller in world.mesh.live_instances("web"):
        if not caller.host.is_server:
            reached = caller.host.call(call)
            require(not reached, f"{caller.id} still reaches {reached} after the denial")


STEPS = (rebuild_cluster, start_empty_and_restore, force_recovery, roll_back_servers)
