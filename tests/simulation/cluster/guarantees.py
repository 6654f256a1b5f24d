"""Checks docs/concepts/cluster-and-failover.md, by deadlines that follow from the servers' speeds."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from tests.simulation.cluster import faults, program
from tests.simulation.cluster.checks import DETECTION_S, require_working
from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.verdict import Invariant, eventually, require, violate
from tests.simulation.cluster.world import FaultKind, World
from tests.simulation.system.kernel import KERNEL, Thread, WaitQueue, sleep

NODE_TTL_S = 5.0
LOCK_DELAY_S = 15.0
BEHIND_S = 4.0
"""The time in which a server finds out that it is behind."""
NOTICE_S = 10.0
"""The time in which a blocking query ends on a node that is cut off."""
WINDOW_WRITES = 80
"""More than a leader sends to a follower that acknowledges none."""
WRITE_PAUSE_S = 0.05
CHECK_PAUSE_S = 0.2


def _exchanges_s(world: World, count: int) -> float:
    return count * world.speeds.exchange_s(len(world.servers))


def _soon[T](world: World, attempt: Callable[[], T], invariant: Invariant = Invariant.PROGRESS) -> T:
    """Return the result of a request, which may first have to wait for an election."""
    patience_s = DETECTION_S + world.speeds.election_s(len(world.servers)) + _exchanges_s(world, 4)
    return eventually(invariant, attempt, patience_s)


def _settled_leader(world: World) -> Host | None:
    """Return a leader without a fault of its own, once all working hosts can write; None if there is none."""
    world.await_transient_faults()
    sleep(world.fault_ended_at + DETECTION_S - KERNEL.now)
    for host in world.working_hosts:
        _soon(world, partial(require_working, world, host))
    leader = world.leader() if world.working_hosts else None
    return leader if leader in world.working_hosts else None


def _term(world: World, server: Host) -> int:
    return int(_soon(world, partial(server.get, "agent/self"))["Stats"]["raft"]["term"])


def _liveness(observer: Host, node: Host) -> tuple[str, int]:
    rows = [row for row in observer.get(f"health/node/{node.name}") if row["CheckID"] == "serfHealth"]
    require(rows, f"{node.name} is not registered")
    return rows[0]["Status"], rows[0]["ModifyIndex"]


def check_progress(world: World) -> None:
    """Every working host can write, also after the leader has paused."""
    leader = _settled_leader(world)
    if leader is not None:
        world.inject(faults.pause, leader, duration_s=2.0)
        _settled_leader(world)


def check_detection(world: World) -> None:
    """A dead agent turns critical in time, and no live one does."""
    leader = _settled_leader(world)
    agents = [host for host in world.working_hosts if not host.is_server]
    if leader is None or not agents:
        return
    dead = world.random.choice(agents)
    others = [host for host in world.working_hosts if host is not dead]
    before = [_soon(world, partial(_liveness, leader, host)) for host in others]
    term = _term(world, leader)

    def require_critical() -> None:
        require(_liveness(leader, dead)[0] == "critical", f"{dead.name} still passes after {deadline_s:.1f} s")

    speeds = world.speeds
    deadline_s = (NODE_TTL_S + speeds.stall_s) / speeds.running_share() + _exchanges_s(world, 3) + 1
    world.inject(faults.isolation, dead, duration_s=None)
    sleep(deadline_s)
    if _term(world, leader) == term:
        eventually(Invariant.DETECTION, require_critical, patience_s=0)
        after = [_soon(world, partial(_liveness, leader, host)) for host in others]
        if flapped := [host.name for host, old, new in zip(others, before, after, strict=True) if old != new]:
            violate(Invariant.FALSE_ALARM, f"{', '.join(flapped)} turned critical")
    else:  # a new leader starts the deadlines again
        eventually(Invariant.DETECTION, require_critical, speeds.election_s(len(world.servers)) + deadline_s)
    world.heal([dead])


class _Lock:
    """A lock with the default delay, whose sessions depend on nothing else."""

    def __init__(self, world: World, leader: Host) -> None:
        self.key = f"kv/guarded/{world.random.getrandbits(32):x}-{KERNEL.now:.0f}"
        session = partial(leader.put, "session/create", {"NodeChecks": []})
        self.holder = _soon(world, session)["ID"]
        self.successor = _soon(world, session)["ID"]
        _soon(world, lambda: require(leader.put(f"{self.key}?acquire={self.holder}"), "the lock is not free"))


def _watch_lock(host: Host, lock: _Lock, has_ended: Callable[[Host], None]) -> None:
    """Watch a lock as its holder does. An error also tells it that the lock may be lost."""
    with suppress(Failed):
        index, rows = host.watch(f"{lock.key}?consistent", 0)
        while rows[0].get("Session") == lock.holder:
            index, rows = host.watch(f"{lock.key}?consistent", index)
    has_ended(host)


def _make_lag(world: World, leader: Host, fault: FaultKind) -> Host | None:
    """Let a follower fall behind, if the others are a majority."""
    followers = [host for host in world.working_hosts if host.is_server and host is not leader]
    if 2 * len(followers) <= len(world.servers):
        return None
    lagging = world.random.choice(followers)
    world.inject(fault, lagging, duration_s=None)
    for _ in range(WINDOW_WRITES + int(faults.FAILING_S / WRITE_PAUSE_S)):
        world.attempt_later(world.clients.write, leader, 0)
        sleep(WRITE_PAUSE_S)
    return lagging


def check_lock_holders(world: World) -> None:
    """A lock's holder learns of its loss on every host, even on one that lags or is cut off."""
    leader = _settled_leader(world)
    if leader is None:
        return
    lock = _Lock(world, leader)
    waiting = list(world.working_hosts)
    for host in waiting:
        Thread(KERNEL.process, partial(_watch_lock, host, lock, waiting.remove))
    sleep(_exchanges_s(world, 3) + 1)
    fault = world.random.choice((faults.hung_disk, faults.failing_disk, None))
    afflicted = _make_lag(world, leader, fault) if fault else _cut_off_one(world, leader)
    _soon(world, partial(leader.put, f"session/destroy/{lock.holder}"))
    deadline_s = NOTICE_S + _exchanges_s(world, 2)
    WaitQueue().wait_for(lambda: not waiting, deadline_s)
    if waiting:
        names = ", ".join(host.name for host in waiting)
        violate(Invariant.HOLDER, f"{deadline_s:.1f} s after the release, the holder still waits on {names}")
    world.heal([afflicted])


def _cut_off_one(world: World, leader: Host) -> Host | None:
    has_spare_server = 2 * (sum(host.is_server for host in world.working_hosts) - 1) > len(world.servers)
    hosts = [host for host in world.working_hosts if host is not leader and (has_spare_server or not host.is_server)]
    if not hosts:
        return None
    host = world.random.choice(hosts)
    world.inject(faults.isolation, host, duration_s=None)
    return host


def check_revocation(world: World) -> None:
    """The leader does nothing for a deleted token, through any host. Soon, no host serves it stale reads either."""
    leader = _settled_leader(world)
    if leader is None or not leader.token:
        return
    management = {"Policies": [{"Name": "global-management"}]}
    token = _soon(world, partial(leader.put, "acl/token", management))
    at_leader = (
        ("PUT", "kv/revoked", 1),
        ("GET", "kv/revoked?consistent", None),
        ("GET", "catalog/nodes", None),
        ("GET", "operator/autopilot/configuration", None),
        ("PUT", "acl/token", management),
    )
    hosts = world.working_hosts

    def send(host: Host, request: tuple[str, str, object]) -> None:
        host.request(*request, {"X-Consul-Token": token["SecretID"]})

    def require_denied(host: Host, request: tuple[str, str, object], *, is_strict: bool) -> None:
        try:
            send(host, request)
        except Failed as error:
            require("returns 403" in str(error), str(error))
            return
        problem = f"{request[0]} /v1/{request[1]} succeeds on {host.name} with a deleted token"
        if is_strict:
            violate(Invariant.REVOCATION, problem)
        raise Failed(problem)

    for host in hosts:
        _soon(world, partial(send, host, at_leader[0]))
    lagging = _make_lag(world, leader, faults.failing_disk)
    _soon(world, partial(_delete_token, leader, token["AccessorID"]))
    deleted_at = KERNEL.now
    for host in sorted(hosts, key=lambda host: host is not lagging):
        for request in world.random.sample(at_leader, len(at_leader)):
            _soon(world, partial(require_denied, host, request, is_strict=True), Invariant.REVOCATION)
    for host in hosts:
        patience_s = deleted_at + BEHIND_S + _exchanges_s(world, 3) - KERNEL.now
        stale_read = partial(require_denied, host, ("GET", "kv/revoked?stale", None), is_strict=False)
        eventually(Invariant.REVOCATION, stale_read, patience_s, CHECK_PAUSE_S)
    world.heal([lagging])


def _delete_token(host: Host, accessor_id: str) -> None:
    """An earlier attempt may have succeeded."""
    if any(row["AccessorID"] == accessor_id for row in host.get("acl/tokens")):
        host.delete(f"acl/token/{accessor_id}")


def check_lock_delay(world: World) -> None:
    """A lock delay has its full length after a late commit or a jump of the leader's clock, and then it ends."""
    leader = _settled_leader(world)
    if leader is None or not world.is_finalized:
        return
    lock = _Lock(world, leader)
    destroy = partial(leader.put, f"session/destroy/{lock.holder}")
    if len(world.servers) > 1 and world.random.random() < 0.6:
        followers = [host for host in world.servers if host is not leader and host in world.healthy_hosts]
        held_at = _commit_late(world, leader, followers, destroy)
    else:
        held_at = KERNEL.now
        _soon(world, destroy)
        world.inject(faults.clock_ahead, leader, duration_s=3.0)

    def acquire() -> None:
        require(leader.put(f"{lock.key}?acquire={lock.successor}"), "the lock delay does not end")

    patience_s = LOCK_DELAY_S + world.speeds.election_s(len(world.servers)) + _exchanges_s(world, 4)
    eventually(Invariant.RELEASE, acquire, patience_s, CHECK_PAUSE_S)
    if KERNEL.now < held_at + LOCK_DELAY_S:
        violate(Invariant.LOCK_DELAY, f"the next session has the lock {KERNEL.now - held_at:.1f} s after its release")


def _commit_late(world: World, leader: Host, followers: list[Host], destroy: Callable[[], object]) -> float:
    """Propose a write while no majority can store it. Return a time at which it was not committed yet."""
    for host in followers:
        world.inject(faults.hung_disk, host, duration_s=None)
    sleep(0.1)
    is_stuck = all(host is leader or host in followers or not host.is_on for host in world.servers)
    proposed_at = KERNEL.now
    world.attempt_later(lambda host: destroy(), leader, 0)
    sleep(LOCK_DELAY_S + 3)
    held_at = KERNEL.now if is_stuck else proposed_at
    world.heal(followers)
    _soon(world, destroy)
    return held_at


def check_retries(world: World) -> None:
    """A retry has no effect, although large results have filled the table of request IDs since the first attempt."""
    leader = _settled_leader(world)
    if leader is None or not world.is_finalized:
        return
    key = f"kv/retried/{KERNEL.now:.0f}"
    headers = {"X-Lictor-Request-Id": f"retried-{KERNEL.now:.0f}"}
    first_write = partial(world.random.choice(world.working_hosts).request, "PUT", key, "old", headers)
    _soon(world, first_write)
    _soon(world, partial(leader.put, key, "new"))
    _soon(world, partial(leader.put, "kv/result", "x" * (program.RESULT_BYTES_MAX // 4)))
    operations = [{"KV": {"Verb": "get", "Key": "result"}}, {"KV": {"Verb": "set", "Key": "result-was-read"}}]
    for _ in range(5):
        _soon(world, partial(leader.put, "txn", operations))
    _soon(world, first_write)
    if (value := _soon(world, partial(leader.get, f"{key}?raw&consistent"))) != "new":
        violate(Invariant.ONCE, f"after a retry of an older write, {key} is {value!r}")


CHECKS = (check_progress, check_detection, check_lock_holders, check_revocation, check_lock_delay, check_retries)
