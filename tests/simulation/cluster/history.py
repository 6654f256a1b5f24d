"""Plays a plan. This uses up the simulated operating system, so each history needs a process of its own."""

import random
from dataclasses import dataclass
from functools import partial

from tests.simulation.cluster import checks, operations, program, slowness, ttl_checks
from tests.simulation.cluster.clients import Clients
from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.plan import (
    CHECKS,
    DISASTERS,
    FAULTS,
    HOST_EVENTS,
    MISLEADING,
    OPERATIONS,
    WRONG_SERVERS,
    Plan,
    Step,
    Target,
)
from tests.simulation.cluster.verdict import VIOLATIONS, Invariant, Violation, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.determinism import seed_everything
from tests.simulation.system.kernel import KERNEL, Process, Thread, sleep
from tests.simulation.system.network import NETWORK


@dataclass(frozen=True)
class Outcome:
    plan: Plan
    violation: Violation | None
    story: list[str]
    """What the operator and the faults did."""
    log: list[str]
    fingerprint: str
    simulated_s: float
    """Without the weeks that were skipped."""
    writes: int
    locks: int
    calls: int
    """Those that had to succeed, or to be denied."""


def play(plan: Plan, directory: str) -> Outcome:
    seed_everything(plan.seed)
    program.scale_raft(plan.batch_entries, plan.snapshot_entries, plan.heartbeat_s)
    NETWORK.latency_s = plan.latency_s
    KERNEL.directory = directory
    KERNEL.on_crash = partial(violate, Invariant.NO_CRASH)
    world = World(plan.installation(plan.servers), Clients(plan.client_pause_s))
    if not plan.is_finalized:
        program.hold_feature_level()
        world.is_finalized = False
    world.policies.watch_proxies()
    Process(KERNEL.machine, "shell", partial(_operate, world, plan), {})
    KERNEL.run()
    return Outcome(
        plan,
        violation=next(iter(VIOLATIONS), None),
        story=world.story,
        log=KERNEL.history,
        fingerprint=KERNEL.fingerprint(),
        simulated_s=KERNEL.now - KERNEL.skipped_s,
        writes=len(world.clients.acknowledged),
        locks=world.clients.locks_acquired,
        calls=world.traffic.judged,
    )


def _operate(world: World, plan: Plan) -> None:
    _install(world, plan)
    world.insist(partial(world.policies.stamp, world.servers[0]))
    for step in plan.steps:
        _take(world, step)
    world.narrate("final checks")
    slowness.speed_up(world)
    if world.faults:
        checks.check_availability(world)
    checks.check_recovery(world)
    if not world.mesh.is_allowed:
        operations.flip_intention(world, world.a_server())
        checks.check_recovery(world)
    KERNEL.halt()


def _install(world: World, plan: Plan) -> None:
    world.random.seed(plan.seed)
    first = world.new_host(is_server=True)
    world.narrate(f"{first.name} starts a cluster with {plan.installation.__name__}")
    world.insist(partial(world.installation.bootstrap, first))
    for is_server in [True] * (plan.servers - 1) + [False] * plan.agents:
        operations.join(world, world.new_host(is_server=is_server))
    checks.check_convergence(world)
    world.insist(partial(world.mesh.write_intention, first))
    world.insist(partial(world.clients.identify, first))
    for _ in range(plan.instances):
        operations.start_instance(world, "api")
    for host in world.hosts:
        world.start_client(host)
    operations.redeploy(world)
    Thread(KERNEL.process, world.traffic.run)
    sleep(3)


def _take(world: World, step: Step) -> None:
    world.random.seed(step.seed)
    host = _resolve(world, step.target)
    world.random.seed(step.seed)
    if step.action in ("crash", "power_loss", "pause", "restart"):
        world.attempt_later(ttl_checks.abandon, host, 0)
        sleep(ttl_checks.START_S)
    _start_chores(world, random.Random(step.seed))
    if step.action in CHECKS:
        world.narrate(step.action)
        CHECKS[step.action](world)
    elif step.action in FAULTS:
        duration_s = world.random.choice((None, None, None, 0.5, 3, 12))
        world.inject(FAULTS[step.action], host, duration_s)
    else:
        world.narrate(f"{step.action}, with the target {host.name}")
        (OPERATIONS | DISASTERS | WRONG_SERVERS | HOST_EVENTS | MISLEADING)[step.action](world, host)
    if step.action != "interrupt":
        world.interruptions.clear()
    sleep(world.random.choice((0.01, 0.01, 1, 4)))


def _start_chores(world: World, rng: random.Random) -> None:
    """Let applications change keys, services, locks and intentions during a step."""
    locks = world.locks
    for chore in (world.watches.change, world.registrations.change, locks.hold, locks.abandon, world.policies.stamp):
        if rng.random() < 0.5:
            world.attempt_later(chore, rng.choice(world.hosts), rng.uniform(0, rng.choice((0.05, 1, 5))))


def _resolve(world: World, target: Target) -> Host:
    leader = world.leader()
    candidates = {
        Target.LEADER: [host for host in world.servers if host is leader],
        Target.FOLLOWER: [host for host in world.servers if host is not leader],
        Target.OLDEST: world.servers[:1],
        Target.AGENT: [host for host in world.hosts if not host.is_server],
    }
    return world.random.choice(candidates[target] or world.servers)
