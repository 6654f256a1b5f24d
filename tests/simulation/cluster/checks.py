"""Liveness and diagnosis, as seen through the API and ``lictor status``."""

from functools import partial

from tests.simulation.cluster import ttl_checks
from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.verdict import Invariant, eventually, require, retry, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, sleep
from tests.simulation.system.network import NETWORK, Packet

ABOUT_THE_PAST = {
    *("server-repaired", "data-was-missing"),
    *("audit-log-gap", "calls-were-denied", "frequent-elections", "server-stalls"),
}
"""The findings that outlast a recovery."""
ALL_IS_WELL = "All is well."
BAD_CERTIFICATE = 19
"""An exit code of ``lictor why``."""
DETECTION_S = 8.0
"""Enough for the failure detector to notice a fault."""
ALL_CLEAR_S = 360.0
"""``status`` keeps reporting failed calls and restarts for some minutes."""
UPDATE_S = 30.0
"""For a change to reach the watches, the catalog and the proxies, on hosts that work."""
PRUNING_S = 90.0
"""An agent removes rows that it does not know only once a minute."""
REPLICATED = ("kv/written/?keys&stale", "health/state/any?stale", "connect/ca/roots?stale")


def check_availability(world: World) -> None:
    """Check the cluster while its lasting faults persist."""
    world.await_transient_faults()
    sleep(DETECTION_S)
    if world.has_healthy_majority:
        for host in world.healthy_hosts:
            eventually(Invariant.AVAILABILITY, partial(_require_available, world, host))
    if working := world.working_hosts:
        world.attempt_later(world.watches.change, world.random.choice(working), 0)
        dead = [host for host in world.hosts if not host.is_on]
        eventually(Invariant.RELEASE, partial(world.locks.require_released, working[0], dead), UPDATE_S)
        check_calls(world)
        _check_updates(world, working)
    if world.faults and world.healthy_hosts:
        eventually(Invariant.ALARM, partial(_require_honest_status, world))


def check_convergence(world: World) -> None:
    """Heal all faults, and check that the nodes agree."""
    world.heal()
    try:
        retry(partial(_require_converged, world))
    except Failed as error:
        misled = [host.name for host in world.hosts if ALL_IS_WELL in _status(host)]
        remark = f"; yet status says {ALL_IS_WELL!r} on {', '.join(misled)}" if misled else ""
        violate(Invariant.CONVERGENCE, f"{error}{remark}")
    _check_updates(world, world.hosts)


def _check_updates(world: World, hosts: list[Host]) -> None:
    for host in hosts:
        eventually(Invariant.SYNC, partial(world.registrations.require_synced, host), UPDATE_S)
    for host in hosts:
        eventually(Invariant.WATCH, partial(world.watches.require_current, host), UPDATE_S)


def check_caches(world: World) -> None:
    """Check that the watches and the stale reads on all hosts agree with the servers."""
    for host in world.hosts:
        eventually(Invariant.WATCH, partial(world.watches.require_current, host), UPDATE_S)
        eventually(Invariant.WATCH, partial(world.watches.require_fresh, host), UPDATE_S)


def check_calls(world: World) -> None:
    """Check that calls follow the health checks and the intention, unless the faults may prevent that."""
    world.await_transient_faults()
    sleep(world.fault_ended_at + DETECTION_S - KERNEL.now)
    if world.is_mesh_controlled:
        eventually(Invariant.PROXIES, partial(_require_calls, world))
        world.traffic.settle()


def _require_calls(world: World) -> None:
    for caller in world.mesh.instances("web"):
        require_working(world, caller.host)
        world.mesh.require_catalog(caller.host)
    world.mesh.require_calls()


def check_recovery(world: World) -> None:
    """Heal all faults, and check the nodes, the proxies, the locks and the diagnosis."""
    check_convergence(world)
    for host in world.hosts:
        eventually(Invariant.SYNC, partial(world.registrations.require_pruned, host), PRUNING_S)
        eventually(Invariant.CONVERGENCE, partial(world.mesh.require_catalog, host))
        eventually(Invariant.PROXIES, partial(world.policies.require_current, host))
    check_calls(world)
    if broken := [item for item in world.mesh.instances("api") if item in world.mesh.broken]:
        for instance in broken:
            world.mesh.start_application(instance)
        check_calls(world)
    eventually(Invariant.RELEASE, partial(world.locks.require_released, world.a_server(), world.retired), UPDATE_S)
    eventually(Invariant.RELEASE, partial(world.locks.require_expired, world.a_server()))
    if KERNEL.skipped_s:  # otherwise no certificate is old enough
        eventually(Invariant.RENEWAL, partial(require_certificates, world.a_server()))
    for host in world.hosts:
        eventually(Invariant.TTL, partial(ttl_checks.remove_expired, host), UPDATE_S)
    if world.mesh.is_allowed:
        eventually(Invariant.ALL_CLEAR, partial(_require_all_clear, world), ALL_CLEAR_S)


def require_certificates(host: Host) -> None:
    """Calls may use a session that is already open, but the probes of ``lictor why`` need a new handshake."""
    process = host.execute(["why", "web", "api"])
    require(process.exit_code != BAD_CERTIFICATE, process.stdout.getvalue())


def require_replicated(world: World, servers: list[Host]) -> None:
    """Require that these servers have all writes so far."""
    key = world.clients.write(servers[0])
    sleep(0.3)
    for host in servers:
        require(host.get(f"kv/{key}?stale"), f"{host.name} stays behind: it lacks {key}")


def require_voters(world: World, host: Host) -> None:
    expected = sorted((server.name, f"{server.address}:8300", True) for server in world.servers)
    rows = host.get("operator/raft/configuration")["Servers"]
    listed = sorted((row["Node"], row["Address"], row["Voter"]) for row in rows)
    if len(expected) % 2 == 0 and len(listed) == len(expected) + 1:
        # Autopilot is in no hurry to remove a dead voter from an odd number, which would tolerate no more failures.
        listed = [row for row in listed if row[0] in {server.name for server in world.servers}]
    require(listed == expected, f"{host.name} lists the servers {listed}, not {expected}")


def require_working(world: World, host: Host) -> None:
    world.clients.write(host)
    statuses = [row["Status"] for row in host.get(f"health/node/{host.name}") if row["CheckID"] == "serfHealth"]
    require(statuses == ["passing"], f"the health of {host.name} is {statuses}")


def _require_available(world: World, host: Host) -> None:
    """Unlike a client agent, a server needs its own path to a leader that still has a majority."""
    leader = world.leader()
    if host.is_server and leader is not None and not NETWORK.delivers(Packet(host, leader, dialer=host)):
        world.clients.write(leader)
    else:
        require_working(world, host)


def _require_converged(world: World) -> None:
    expected = sorted((host.name, host.address) for host in world.hosts)
    for host in world.hosts:
        require_working(world, host)
        world.clients.read_all(host)
        require_voters(world, host)
    require_replicated(world, world.servers)
    for host in world.hosts:
        rows = [row for row in host.get("catalog/nodes?stale") if row["Node"] not in world.abandoned]
        listed = sorted((row["Node"], row["Address"]) for row in rows)
        require(listed == expected, f"{host.name} lists the nodes {listed}, not {expected}")
    for path in REPLICATED:
        for host in world.servers[1:]:
            first = world.servers[0]
            require(host.get(path) == first.get(path), f"{host.name} and {first.name} differ in /v1/{path}")


def _status(host: Host) -> str:
    process = host.execute(["status"])
    return process.stdout.getvalue() + process.stderr.getvalue()


def _require_honest_status(world: World) -> None:
    """Require that ``status`` reports a problem, or that there is none."""
    observer = world.random.choice(world.healthy_hosts)
    if ALL_IS_WELL not in _status(observer):
        return
    try:
        for host in world.hosts:
            require_working(world, host)
        key = world.clients.write(observer)
        sleep(DETECTION_S)
        for host in world.servers:
            require(host.get(f"kv/{key}?stale"), f"{host.name} stays behind")
    except Failed as error:
        raise Failed(f"status says {ALL_IS_WELL!r} on {observer.name}, but {error}") from None


def _require_all_clear(world: World) -> None:
    for host in world.hosts:
        text = _status(host)
        if ALL_IS_WELL not in text:
            problems = host.get("mesh/status")["Troubles"]
            is_expected = all(_is_about_the_past(world, problem) for problem in problems)
            require(problems and is_expected, f"on {host.name}, it says:\n{text}")


def _is_about_the_past(world: World, problem: dict[str, str]) -> bool:
    """Status rightly keeps naming a host that was terminated without cleanup, with its last warnings."""
    return problem.get("Node") in world.abandoned or problem["Code"] in ABOUT_THE_PAST | world.lasting_findings
