"""What waiting clients and the operator see while servers or hosts are away."""

import shutil
from contextlib import suppress
from functools import partial
from itertools import product

from tests.simulation.cluster import checks, faults
from tests.simulation.cluster.hosts import AGENT, Failed, Host
from tests.simulation.cluster.verdict import Invariant, eventually, require, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, Thread, sleep

OUTAGE_S = 40.0
HOLDER_S = 10.0
MONITOR_RETRIES = 3
RESUME_S = 3.0
WATCHES = (
    *("kv/plain/key?", "kv/plain/key?consistent", "kv/plain/key?stale", "kv/plain/?recurse", "kv/plain/?keys"),
    *("health/service/later?", "catalog/service/later?consistent", "catalog/services?", "event/list?"),
)
CONNECTIONS = ("keep-alive", "close")
"""A request with the second is not parked, and waits in its handler."""
LOCKS = ("kv/locks/key?", "kv/locks/key?consistent", "kv/locks/?recurse&consistent")


class _Watch:
    """Follows a query until it gets another result, or an error."""

    def __init__(self, host: Host, path: str, delay_s: float = 0.0, connection: str = "keep-alive") -> None:
        self.name = f"{path} on {host.name} ({connection})"
        self._headers = {"Connection": connection}
        self.outcome = "waiting"
        Thread(KERNEL.process, partial(self._run, host, path, delay_s, *host.watch(path, 0)))

    def _run(self, host: Host, path: str, delay_s: float, index: int, first: object) -> None:
        sleep(delay_s)
        rows = first
        try:
            while rows == first:
                index, rows = host.watch(path, index, self._headers)
            self.outcome = "changed"
        except Failed as error:
            self.outcome = str(error)


def _require_all(watches: list[_Watch], outcome: str) -> None:
    for watch in watches:
        require(outcome in watch.outcome, f"expected {outcome!r} for {watch.name}, not: {watch.outcome}")


def wait_without_quorum(world: World, target: Host) -> None:
    """Watches keep waiting, also those that begin in the outage. Holders of locks get the status that they retry."""
    sleep(checks.DETECTION_S)  # for this step's chores
    lost = [host for host in world.servers if host is not target]
    hosts = [host for host in world.hosts if host not in lost]
    session = target.put("session/create", {"NodeChecks": []})["ID"]
    target.put(f"kv/locks/key?acquire={session}")
    target.put("kv/plain/key", 1)
    sleep(1)
    watches = [_Watch(*case) for case in product(hosts, WATCHES, (0, OUTAGE_S / 2), CONNECTIONS)]
    holders = [_Watch(*case) for case in product(hosts, LOCKS, (0,), CONNECTIONS)]
    sleep(1)
    for host in lost:
        world.inject(faults.power_loss, host, duration_s=None)
    sleep(HOLDER_S)
    eventually(Invariant.HOLDER, partial(_require_all, holders, "returns 500"), 0)
    sleep(OUTAGE_S - HOLDER_S)
    eventually(Invariant.WATCH, partial(_require_all, watches, "waiting"), 0)
    world.heal()
    for host in hosts:
        world.insist(partial(host.put, "kv/plain/other", 1))
    target.put("kv/plain/key", 2)
    target.put("event/fire/later")
    target.put("catalog/register", {"Node": "external", "Address": "10.0.9.9", "Service": {"Service": "later"}})
    eventually(Invariant.WATCH, partial(_require_all, watches, "changed"), RESUME_S)
    target.put("catalog/deregister", {"Node": "external"})


def cut_off_holder(world: World, host: Host) -> None:
    """A holder that retries as ``consul lock`` does gives up before another session can acquire its lock."""
    sleep(checks.DETECTION_S)
    server = world.a_server(besides=host)
    key = f"kv/locks/{host.name}"
    holder, successor = (node.put("session/create", {})["ID"] for node in (host, server))
    host.put(f"{key}?acquire={holder}")
    watch = _Watch(host, f"{key}?consistent")
    sleep(1)
    world.inject(faults.isolation, host, duration_s=None)
    eventually(Invariant.HOLDER, partial(_require_all, [watch], "returns 500"), HOLDER_S, 0.01)
    for _ in range(MONITOR_RETRIES):
        sleep(1)
        with suppress(Failed):
            host.get(f"{key}?consistent")
    acquire = partial(server.put, f"{key}?acquire={successor}")
    if acquire():
        violate(Invariant.HOLDER, f"the lock was free while its holder on {host.name} was still retrying")
    eventually(Invariant.RELEASE, lambda: require(acquire(), "the lock is still held"))
    checks.check_convergence(world)


def _require_status(observer: Host, words: str) -> None:
    process = observer.execute(["status"])
    text = process.stdout.getvalue() + process.stderr.getvalue()
    require(words in text, f"status does not say {words!r}:\n{text}")


def remove_running_server(world: World, host: Host) -> None:
    """Status calls a server down only if it knows that."""
    observer = world.a_server(besides=host)

    def await_state(state: str) -> None:
        eventually(Invariant.ALARM, partial(_require_status, observer, f"server {host.name} is {state}"))

    world.inject(faults.isolation, host, duration_s=None)
    await_state("unreachable")
    checks.check_convergence(world)
    with world.traffic.suspended():
        observer.run(f"operator raft remove-peer -id {host.name}")
        await_state("running and is not a Raft peer")
        service = host.services.disable(AGENT)
        await_state("down and is not a Raft peer")
        host.services.enable(AGENT, service)
        checks.check_convergence(world)


def set_up_without_data(world: World, host: Host) -> None:
    """On the only server, ``setup server`` and ``status`` give the agent's own reason."""
    data = host.directory / "data"
    with world.traffic.suspended():
        service = host.services.disable(AGENT)
        kept = data.rename(data.with_name("kept"))
        started_at = KERNEL.now
        error = host.execute(["setup", "server"]).stderr.getvalue()
        if "raft new-cluster" not in error or KERNEL.now > started_at + checks.DETECTION_S:
            violate(Invariant.ALARM, f"after {KERNEL.now - started_at:.0f} s, setup says: {error}")
        eventually(Invariant.ALARM, partial(_require_status, host, "raft new-cluster"))
        host.services.disable(AGENT)
        shutil.rmtree(data)
        kept.rename(data)
        host.services.enable(AGENT, service)
        checks.check_convergence(world)


STEPS = (wait_without_quorum, cut_off_holder, remove_running_server, set_up_without_data)
