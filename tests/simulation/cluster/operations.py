"""What operators do, following the manual. An operation does nothing where it does not apply."""

import json
import math
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from tests.simulation.cluster import checks
from tests.simulation.cluster.faults import FAULTS, isolation, pause, power_loss
from tests.simulation.cluster.hosts import AGENT, Failed, Host
from tests.simulation.cluster.installations import Setup
from tests.simulation.cluster.mesh import call
from tests.simulation.cluster.verdict import Invariant, eventually, require, retry, violate
from tests.simulation.cluster.world import Backup, World
from tests.simulation.system.kernel import KERNEL, sleep
from tests.simulation.system.network import NETWORK

SERVERS_MAX = 5
HOSTS_MAX = 8
WEEK_S = 7 * 86400
LEAK_ROTATION_S = 180.0
"""Enough to finish a rotation that is in progress, and another."""
REFRESH_PAUSE_S = 25.0
"""How long an autoscaling group waits after it has replaced a host."""

# Membership


def join(world: World, host: Host) -> None:
    world.narrate(f"{host.name} joins at {host.address}")
    world.insist(lambda: world.installation.join(host, world.a_server(besides=host)))


def _join_running_cluster(world: World, host: Host) -> None:
    if world.random.random() < 0.3:
        world.inject(world.random.choice(FAULTS), host, duration_s=3)
    join(world, host)
    world.start_client(host)
    sleep(world.random.uniform(0, 5))
    checks.check_convergence(world)
    redeploy(world)


def add_server(world: World, target: Host) -> None:
    if len(world.servers) < SERVERS_MAX:
        _join_running_cluster(world, world.new_host(is_server=True))


def add_agent(world: World, target: Host) -> None:
    if len(world.hosts) < HOSTS_MAX:
        _join_running_cluster(world, world.new_host(is_server=False))


def _is_dispensable(world: World, host: Host) -> bool:
    return not host.is_server or len(world.servers) >= 3


def _expel(world: World, host: Host) -> None:
    def attempt() -> None:
        server = world.a_server()
        rows = server.get("catalog/nodes") + server.get("operator/raft/configuration")["Servers"]
        if any(row["Node"] == host.name for row in rows):
            server.run(f"expel {host.name}")

    world.insist(attempt)


def remove(world: World, host: Host) -> None:
    """Remove a host, however many others are down: the command must refuse if that would lose the quorum."""
    if not _is_dispensable(world, host):
        return
    checks.check_availability(world)
    commands = [f"expel {host.name}"]
    if host.is_server:
        commands.append(f"operator raft remove-peer -id {host.name}")
    had_quorum = world.has_healthy_majority or _accepts_writes(world, host)
    host.is_leaving = True
    is_removed = _succeeds(world.a_server(besides=host), world.random.choice(commands))
    if had_quorum:
        sleep(2)
        eventually(Invariant.QUORUM, lambda: world.clients.write(world.a_server(besides=host)))
    _decommission(world, host, is_removed=is_removed)


def _succeeds(host: Host, command: str) -> bool:
    try:
        host.run(command, as_root=True)
    except Failed:
        return False
    return True


def _accepts_writes(world: World, host: Host) -> bool:
    try:
        world.clients.write(host)
    except Failed:
        return False
    return True


def leave(world: World, host: Host) -> None:
    if _is_dispensable(world, host):
        host.is_leaving = True
        is_removed = _succeeds(host, "leave") and not (host.is_server and _may_still_vote(world, host))
        _decommission(world, host, is_removed=is_removed)


def _may_still_vote(world: World, host: Host) -> bool:
    """``leave`` also succeeds if no quorum has confirmed the removal, and tells the operator to finish it."""
    try:
        return host.name in _voters(world.a_server(besides=host))
    except Failed:
        return True


def _decommission(world: World, host: Host, *, is_removed: bool) -> None:
    """Turn a host off. Only a server whose removal has failed is sure to be expelled."""
    if host.is_server and not is_removed:
        world.heal()  # without this server, the others may have no quorum
        sleep(checks.DETECTION_S)
    if (host.is_server and not is_removed) or world.random.random() < 0.3:
        world.retire(host)
        _expel(world, host)
    else:
        world.abandon(host)
    checks.check_convergence(world)
    redeploy(world)


def replace(world: World, host: Host) -> None:
    """Lose a host for good, and join another, under its name or a new one."""
    if not _is_dispensable(world, host):
        return
    prepare_data_loss(world, host)
    world.retire(host)
    name = world.random.choice((host.name, host.name, ""))
    address = world.random.choice((host.address, ""))
    sleep(world.random.choice((0, checks.DETECTION_S)))
    if not name and (not host.is_server or len(world.servers) % 2 == 0):  # autopilot removes it, if it is a server
        world.abandoned.append(host.name)
    elif not name:
        _expel(world, host)
    _join_running_cluster(world, world.new_host(is_server=host.is_server, name=name, address=address))


def refresh_servers(world: World, target: Host) -> None:
    """Replace all servers in turn, as an autoscaling group does: with one join token, and without any cleanup."""
    if len(world.servers) < 3:
        return
    prepare_data_loss(world, world.servers[0])
    absent = [host for host in world.hosts if host not in world.healthy_hosts]
    world.insist(partial(world.installation.create_image, world.a_server()))
    launches_first = world.random.choice((True, True, False))
    for old in world.servers:
        if launches_first:
            _launch_server(world)
        if world.random.random() < 0.5:
            old.services.disable(AGENT)
        world.abandon(old)
        if not launches_first:
            _launch_server(world)
        sleep(REFRESH_PAUSE_S)
        eventually(Invariant.AVAILABILITY, lambda: world.clients.write(world.a_server()))
    _redirect(world, absent)
    checks.check_convergence(world)
    redeploy(world)


def _redirect(world: World, hosts: list[Host]) -> None:
    """Give the servers' addresses to hosts that cannot know any of them."""
    world.heal()
    for host in hosts:
        world.insist(partial(world.installation.redirect, host, world.servers))


def _launch_server(world: World) -> None:
    sponsor = world.a_server()
    host = world.new_host(is_server=True)
    world.narrate(f"{host.name} is launched at {host.address}")
    world.insist(partial(world.installation.launch, host, sponsor))
    world.start_client(host)
    eventually(Invariant.PROCEDURE, lambda: require(host.name in _voters(host), f"{host.name} does not vote"))


def _voters(host: Host) -> list[str]:
    return [row["Node"] for row in host.get("operator/raft/configuration")["Servers"] if row["Voter"]]


def replace_too_early(world: World, host: Host) -> None:
    """Add a replacement for a server that is only unreachable. It is removed, and must return without help."""
    if not host.is_server or len(world.servers) != 3:
        return
    prepare_data_loss(world, host)
    world.inject(world.random.choice((power_loss, pause, isolation)), host, duration_s=None)
    sponsor = world.a_server(besides=host)
    new = world.new_host(is_server=True)
    eventually(Invariant.PROCEDURE, partial(world.installation.join, new, sponsor))
    world.start_client(new)
    eventually(Invariant.PROCEDURE, lambda: require(host.name not in _voters(new), f"{host.name} still votes"))
    checks.check_convergence(world)


def transfer_leadership(world: World, host: Host) -> None:
    with suppress(Failed):
        world.a_server().run(f"operator raft transfer-leader -id {host.name}")


def _move(world: World, hosts: list[Host]) -> None:
    world.heal(hosts)
    for host in hosts:
        host.power_off()
        old = host.address
        host.address = world.new_address()
        world.narrate(f"{host.name} moves to {host.address}")
        NETWORK.machines[host.address] = NETWORK.machines.pop(old)
        for other in world.hosts:
            world.installation.replace_address(other, old, host.address)
    for host in hosts:
        sleep(world.random.uniform(0, 3))
        host.power_on()
    if hosts == world.servers:
        for host in hosts:
            world.insist(partial(host.get, "status/leader"))
        _redirect(world, [world.a_server(), *(host for host in world.hosts if not host.is_server)])
    checks.check_convergence(world)
    checks.check_calls(world)


def readdress(world: World, host: Host) -> None:
    _move(world, [host])


def readdress_servers(world: World, target: Host) -> None:
    _move(world, world.servers)


# Restarts and disks


@contextmanager
def _agent_stopped(host: Host) -> Iterator[None]:
    service = host.services.disable(AGENT)
    yield
    host.services.enable(AGENT, service)


def restart(world: World, host: Host) -> None:
    with _agent_stopped(host):
        sleep(world.random.uniform(0, 3))


def downtime(world: World, target: Host) -> None:
    """Cut the power of all hosts for weeks, which outlasts the services' certificates."""
    world.heal()
    for host in world.hosts:
        host.power_off()
    KERNEL.skip(world.random.uniform(1, 8) * WEEK_S)
    for host in world.random.sample(world.hosts, len(world.hosts)):
        host.power_on()
        sleep(world.random.uniform(0, 5))


def absence(world: World, host: Host) -> None:
    """Keep one host or all servers off for weeks. For the others, these weeks pass in an instant.

    They give up on a single host. Without servers, they fail to renew their certificates, and must try again.
    """
    world.heal()
    absent = world.random.choice(([host], world.servers)) if host.is_server else [host]
    for other in absent:
        other.power_off()
    sleep(2 * checks.DETECTION_S)
    KERNEL.skip(world.random.uniform(1, 8) * WEEK_S)
    sleep(2 * checks.DETECTION_S)
    for other in absent:
        other.power_on()
    checks.check_convergence(world)


def prepare_data_loss(world: World, host: Host) -> None:
    """Wait until the servers are healthy: Raft survives the loss of one disk, but not of a majority's copies."""
    world.heal([host, *world.servers])
    eventually(Invariant.CONVERGENCE, partial(checks.require_replicated, world, world.servers))
    eventually(Invariant.CONVERGENCE, partial(checks.require_voters, world, world.a_server()))


def erase_disk(world: World, host: Host) -> None:
    if host.is_server and _is_dispensable(world, host):
        prepare_data_loss(world, host)
        host.power_off()
        shutil.rmtree(host.directory / "data")
        world.registrations.forget(host)
        host.power_on()
        checks.check_convergence(world)
        add_services_again(world, host)


def damage_disk(world: World, host: Host) -> None:
    """Damage a server's journal. It must repair itself, and report that."""
    if not host.is_server or len(world.servers) < 3:
        return
    prepare_data_loss(world, host)
    (directory,) = host.directory.glob("**/raft")
    if directory.with_name("raft.damaged").exists():  # a second damage within a day needs an operator
        return
    harm = world.random.choice((lambda data: data[: len(data) // 2], lambda data: bytes(len(data))))
    with _agent_stopped(host):
        for segment in (directory / "journal").iterdir():
            segment.write_bytes(harm(segment.read_bytes()))
    checks.check_convergence(world)
    eventually(Invariant.ALARM, partial(_require_repair_reported, world.a_server(), host))


def _require_repair_reported(observer: Host, host: Host) -> None:
    texts = [trouble["Text"] for trouble in observer.get("mesh/status")["Troubles"]]
    require(any(f"{host.name} found its Raft data damaged" in text for text in texts), f"status reports {texts}")


def roll_back_disk(world: World, host: Host) -> None:
    """Take an image of a host's disk, and later revert the host to it."""
    if not _is_dispensable(world, host):
        return
    image = shutil.copytree(host.directory, host.directory.with_suffix(".image"))
    sleep(world.random.uniform(1, 15))
    prepare_data_loss(world, host)
    host.power_off()
    others = [server for server in world.servers if server is not host]
    eventually(Invariant.AVAILABILITY, partial(checks.require_replicated, world, others))
    shutil.rmtree(host.directory)
    image.rename(host.directory)
    world.registrations.forget(host)
    with world.mesh.changing():  # its cache may have an older intention
        host.power_on()
        checks.check_convergence(world)
    checks.check_calls(world)


# Backups and keys


def back_up(world: World, host: Host) -> None:
    file = Path(KERNEL.directory, f"{KERNEL.now:.3f}.snap")
    backup = Backup(file, list(world.clients.acknowledged), world.mesh.is_allowed, world.policies.acknowledged)
    world.insist(partial(host.run, f"snapshot save {backup.file}"))
    world.backup = backup


def restore(world: World, host: Host) -> None:
    """Go back to the last backup. Watches and proxies must follow, although their indexes move back."""
    if world.backup is None:
        back_up(world, host)
    world.insist(partial(world.watches.change, host))
    world.locks.restored_at = math.inf
    with world.mesh.changing(), world.clients.suspended(), world.policies.recovering(world.backup.stamps):
        world.insist(partial(host.run, f"snapshot restore {world.backup.file}"))
        world.clients.acknowledged = list(world.backup.keys)
        world.mesh.is_allowed = world.backup.is_allowed
    world.locks.restored_at = KERNEL.now
    names = {member.name for member in world.hosts}
    world.abandoned += [gone.name for gone in world.retired if gone.name not in names]
    if not world.faults:
        checks.check_caches(world)


def rotate_mesh_ca(world: World, host: Host) -> None:
    with suppress(Failed):
        host.run("ca rotate")


def rotate_node_ca(world: World, host: Host) -> None:
    """Client agents that are down miss the rotation. They return before the old CA is dropped."""
    with suppress(Failed):
        host.run("tls ca rotate")
    with suppress(Failed):
        retry(lambda: _require_rotated(world.a_server()))
    checks.check_convergence(world)
    eventually(Invariant.PROCEDURE, partial(_require_rotated, host))


def _require_rotated(host: Host) -> None:
    status = host.run("tls ca status")
    require("A rotation is in progress" not in status or "Every live node has its new" in status, status)


def replace_leaked_node_ca(world: World, host: Host) -> None:
    """A client agent that is off stays locked out, until the operator follows the advice of ``setup join``."""
    checks.check_convergence(world)
    installation = world.installation
    is_off = isinstance(installation, Setup) and not host.is_server
    if is_off:
        host.power_off()
    server = world.a_server()
    world.insist(partial(server.run, "tls ca rotate -leaked"))
    eventually(Invariant.PROCEDURE, partial(_require_one_ca, server), LEAK_ROTATION_S)
    sleep(checks.DETECTION_S)
    if is_off:
        host.power_on()
        eventually(Invariant.ALARM, partial(_require_locked_out, host))
        world.registrations.forget(host)
        world.insist(partial(installation.rejoin, host, server))
        add_services_again(world, host)
    checks.check_convergence(world)


def _require_one_ca(host: Host) -> None:
    status = host.run("tls ca status")
    require("No rotation is in progress" in status, status)


def _require_locked_out(host: Host) -> None:
    error = host.execute(["setup", "join"], as_root=True).stderr.getvalue()
    require("another node CA" in error and "-rejoin" in error, f"`lictor setup join` on {host.name} says: {error}")


def rotate_cluster_key(world: World, host: Host) -> None:
    with suppress(Failed):
        host.run("operator keys rotate")


def finalize_upgrade(world: World, host: Host) -> None:
    """The command changes the cluster at most once."""
    if world.is_finalized:
        return
    world.insist(partial(host.run, "upgrade -finalize"))
    world.is_finalized = True
    if json.loads(world.insist(partial(host.run, "upgrade -finalize -json")))["Changed"]:
        violate(Invariant.PROCEDURE, "the upgrade was finalized twice")


def interrupt(world: World, target: Host) -> None:
    """Kill a command of the next step midway. The operator repeats it if the procedure cannot go on otherwise."""
    world.interruptions[:] = [world.random.uniform(0, world.random.choice((0.01, 0.05, 0.3, 2)))]


# Services


def redeploy(world: World) -> None:
    """Give each service a live instance if it has none, preferably on a client agent's host."""
    for service in ("api", "web"):
        if all(item in world.mesh.broken for item in world.mesh.instances(service)):
            start_instance(world, service)
    checks.check_calls(world)


def start_instance(world: World, service: str) -> None:
    (host,) = world.random.choices(world.hosts, [1 if host.is_server else 8 for host in world.hosts])
    world.add_instance(host, service)


def add_services_again(world: World, host: Host) -> None:
    for instance in (*world.mesh.instances("api"), *world.mesh.instances("web")):
        if instance.host is host:
            world.insist(partial(world.mesh.deploy, instance))
    checks.check_calls(world)


def deploy(world: World, host: Host) -> None:
    """Start an instance, and stop the oldest if there are more than two."""
    with world.traffic.rolling():
        world.add_instance(host, "api")
        for instance in world.mesh.instances("api")[:-2]:
            world.insist(partial(world.mesh.undeploy, instance))
    checks.check_calls(world)


def break_application(world: World, host: Host) -> None:
    """One of several instances must lose its traffic. It stays broken until `check_recovery`."""
    mesh = world.mesh
    if len(mesh.live_instances("api")) < 2:
        world.add_instance(host, "api")
        checks.check_calls(world)
    if live := mesh.live_instances("api"):
        mesh.break_application(world.random.choice(live))
    checks.check_calls(world)


def flip_intention(world: World, host: Host) -> None:
    change = world.random.choice((world.mesh.write_intention, world.mesh.prefer_default_policy))
    with world.mesh.changing():
        world.mesh.is_allowed = not world.mesh.is_allowed
        world.insist(partial(change, host))
    world.attempt_later(world.policies.stamp, host, 0)
    checks.check_calls(world)


def remove_from_catalog(world: World, host: Host) -> None:
    """Deregister a service without checks, or its whole node, behind its agent's back."""
    world.insist(partial(world.registrations.register, host))
    body = {"Node": host.name, "ServiceID": world.random.choice(("plain", "plain", ""))}
    with world.mesh.changing():
        world.insist(lambda: world.a_server().put("catalog/deregister", body))
    if host in world.working_hosts:
        eventually(Invariant.SYNC, partial(world.registrations.require_synced, host))
    checks.check_calls(world)


def allow_service(world: World, target: Host) -> None:
    """Let a client run a service that its join token did not name. No intention allows that service's calls."""
    host = next((host for host in world.hosts if host.is_set_up and not host.is_server), None)
    if host is None:
        return
    instance = world.mesh.new_instance(host, "billing")
    if not (host.directory / "tokens/service/billing").exists():
        with suppress(Failed):
            world.mesh.deploy(instance)
            violate(Invariant.PROCEDURE, f"{host.name} runs billing without permission")
    world.insist(lambda: world.a_server().run(f"services allow billing -node {host.name}"))
    world.insist(partial(world.mesh.deploy, instance))
    if reached := world.insist(partial(host.call, partial(call, "billing"))):
        violate(Invariant.DESTINATION, f"billing reaches {reached} without an intention")
    world.insist(partial(world.mesh.undeploy, instance))
    world.insist(lambda: world.a_server().run(f"services disallow billing -node {host.name}"))


def undo_deletion(world: World, host: Host) -> None:
    """Delete a tree and undo that. After a purge, every server must list the deletion without its values."""
    folder = f"undone-{world.random.getrandbits(32):x}/"
    keys = [f"{folder}{number}" for number in range(3)]
    history = f"history?prefix=key/{folder}"
    for key in keys:
        world.insist(partial(host.put, f"kv/{key}", key))
    world.insist(partial(host.delete, f"kv/{folder}?recurse"))

    def deletion(server: Host, query: str) -> dict[str, Any]:
        entries = [entry for entry in server.get(query)["Entries"] if entry["Changes"][0]["Action"] == "deleted"]
        require(entries, f"the history of {server.name} lacks the deletion of {folder}")
        return entries[0]

    def require_purged(server: Host) -> None:
        require(not deletion(server, f"{history}&stale")["CanUndo"], f"{server.name} has not purged {folder}")

    index = world.insist(lambda: deletion(world.a_server(), history))["Index"]
    world.insist(lambda: world.a_server().run(f"undo {index}"))
    if (found := world.insist(partial(host.get, f"kv/{folder}?keys"))) != keys:
        violate(Invariant.PROCEDURE, f"after an undo, {folder} has {found}")
    world.insist(lambda: world.a_server().run(f"history purge -prefix key/{folder}"))
    for server in world.servers:
        world.insist(partial(require_purged, server))


OPERATIONS = (
    *(add_server, add_agent, remove, leave, replace, transfer_leadership, readdress, readdress_servers),
    *(refresh_servers, replace_too_early),
    *(restart, downtime, absence, erase_disk, damage_disk, roll_back_disk),
    *(back_up, restore, rotate_mesh_ca, rotate_node_ca, replace_leaked_node_ca, rotate_cluster_key),
    *(finalize_upgrade, interrupt, undo_deletion),
    *(deploy, break_application, flip_intention, remove_from_catalog, allow_service),
)
