"""Generates a seed's cluster and its steps. Any subset of the steps is also a valid plan."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from tests.simulation.cluster import (
    canary,
    checks,
    decades,
    disasters,
    draining,
    faults,
    guarantees,
    host_events,
    misleading,
    operations,
    outages,
    sizes,
    slowness,
    wrong_servers,
)
from tests.simulation.cluster.installations import ConsulFlags, Installation, Setup

CANDIDATES = 5000
"""How many seeds `covering_seeds` chooses from."""
FAULTS = {fault.__name__: fault for fault in faults.FAULTS}
OPERATIONS = {operation.__name__: operation for operation in operations.OPERATIONS}
DISASTERS = {step.__name__: step for step in disasters.STEPS}
WRONG_SERVERS = {step.__name__: step for step in (*wrong_servers.DISASTERS, *wrong_servers.LAGS)}
HOST_EVENTS = {event.__name__: event for event in host_events.EVENTS}
"""Steps that ``ways`` and ``replay --steps`` take, but no seed draws."""
MISLEADING = {step.__name__: step for step in (*misleading.STEPS, *outages.STEPS)}
"""Steps that only ``replay --steps`` takes."""
CHECKS = {
    check.__name__: check
    for check in (
        checks.check_availability,
        checks.check_recovery,
        draining.check_drain,
        sizes.check_churn,
        canary.check_canary,
        decades.check_decades,
        decades.check_long_outage,
        decades.check_wrong_boots,
        *guarantees.CHECKS,
        *slowness.SLOWDOWNS,
        slowness.speed_up,
    )
}
"""The steps that have no target."""
DISASTER_SHARE = 0.25
"""The share of the seeds that begin with a recovery from a disaster."""
WRONG_SERVERS_SHARE = 0.3
"""The share of the seeds that then meet empty, abandoned or copied servers."""
LAG_SHARE = 0.2
"""The share of the seeds in which a server is far behind at some point."""
SLOW_SHARE = 0.6
"""The share of the seeds that end with a slow cluster."""


class Target(Enum):
    LEADER = "leader"
    FOLLOWER = "follower"
    OLDEST = "oldest"
    AGENT = "agent"


class Step(NamedTuple):
    action: str
    target: Target
    seed: int
    """Decides the details, such as how long a fault lasts."""

    def __str__(self) -> str:
        return f"{self.action}:{self.target.value}:{self.seed}"

    @classmethod
    def parse(cls, text: str) -> Step:
        action, target, seed = text.split(":")
        if action not in FAULTS | OPERATIONS | DISASTERS | WRONG_SERVERS | HOST_EVENTS | MISLEADING | CHECKS:
            raise ValueError(action)
        return cls(action, Target(target), int(seed))


@dataclass(frozen=True)
class Plan:
    seed: int
    installation: type[Installation]
    servers: int
    agents: int
    latency_s: float
    client_pause_s: float
    batch_entries: int
    snapshot_entries: int
    steps: tuple[Step, ...]
    heartbeat_s: float
    """Usually longer than the default, at which heartbeats are most of a history's work."""
    instances: int
    is_finalized: bool


def generate(seed: int) -> Plan:
    rng = random.Random(seed)
    return Plan(
        seed,
        installation=rng.choice((Setup, ConsulFlags)),
        servers=rng.choice((1, 3, 3, 3, 3, 3, 5)),
        agents=rng.choice((1, 2)),
        latency_s=rng.choice((0.0002, 0.002, 0.01)),
        client_pause_s=rng.choice((1, 3, 20)),
        batch_entries=rng.choice((4, 16, 512)),
        snapshot_entries=rng.choice((60, 20_000)),
        heartbeat_s=rng.choice((0.06, 0.15, 0.15, 0.15, 0.15)),
        instances=rng.choice((1, 2)),
        is_finalized=(is_finalized := rng.random() < 0.8),
        steps=_disaster_steps(seed) + _with_lag(seed, _steps(rng, is_finalized)) + _slow_steps(rng),
    )


def covering_seeds() -> list[int]:
    """Return a few seeds that together have every fault, every operation, and every kind of cluster."""
    plans = [generate(seed) for seed in range(1, CANDIDATES + 1)]
    plans.sort(key=lambda plan: (plan.servers, -plan.heartbeat_s, len(plan.steps)))  # the cheapest first
    features = {plan.seed: _features(plan) for plan in plans}
    missing = set().union(FAULTS, OPERATIONS, *features.values())
    seeds = []
    while missing:
        seed = max(features, key=lambda seed: len(features[seed] & missing))
        if not features[seed] & missing:
            raise ValueError(f"no seed has {sorted(missing)}")
        seeds.append(seed)
        missing -= features[seed]
    return seeds


def _features(plan: Plan) -> set[str]:
    """Steps count only if they are aimed at one of three servers: some do nothing otherwise."""
    steps = [step for step in plan.steps if step.target is not Target.AGENT and plan.servers == 3]
    actions = {step.action for step in steps} - CHECKS.keys()
    if plan.installation is not Setup:
        actions.discard("allow_service")
    return {*actions, plan.installation.__name__, f"{plan.servers} servers"}


def _steps(rng: random.Random, is_finalized: bool) -> tuple[Step, ...]:
    """Each seed uses only a few kinds of steps, so that these repeat and combine."""
    fault_names = rng.sample(list(FAULTS), 4)
    operation_names = rng.sample([name for name in OPERATIONS if name not in ("interrupt", "finalize_upgrade")], 5)
    if not is_finalized:
        operation_names.append("finalize_upgrade")
    actions = []
    for _ in range(rng.randint(3, 7)):
        actions += rng.choices(fault_names, k=rng.choice((0, 1, 1, 2)))
        if actions and actions[-1] in FAULTS and rng.random() < 0.3:
            actions.append("check_availability")
        if rng.random() < 0.25:
            actions.append("interrupt")
        actions.append(rng.choice(operation_names))
        if rng.random() < 0.15:
            actions.append("check_recovery")
    if rng.random() < 0.02:
        actions.append("check_churn")
    if "deploy" in actions:
        actions.append("check_drain")
    if actions.count("deploy") > 2:
        actions.append("check_canary")
    targets = [*Target, Target.FOLLOWER]
    return tuple(Step(action, rng.choice(targets), rng.randrange(1000)) for action in actions)


def _disaster_steps(seed: int) -> tuple[Step, ...]:
    """They come first: after a rotation of keys, a rebuild would need other commands."""
    rng = random.Random(f"disaster {seed}")
    steps = []
    if rng.random() < DISASTER_SHARE:
        steps.append(_server_step(rng, disasters.STEPS))
    if rng.random() < WRONG_SERVERS_SHARE:
        steps += [_server_step(rng, wrong_servers.DISASTERS) for _ in range(rng.choice((1, 1, 2)))]
    return tuple(steps)


def _with_lag(seed: int, steps: tuple[Step, ...]) -> tuple[Step, ...]:
    rng = random.Random(f"lag {seed}")
    if rng.random() >= LAG_SHARE:
        return steps
    position = rng.randint(0, len(steps))
    return (*steps[:position], _server_step(rng, wrong_servers.LAGS), *steps[position:])


def _server_step(rng: random.Random, kinds: Sequence[Callable[..., None]]) -> Step:
    return Step(rng.choice(kinds).__name__, rng.choice((Target.LEADER, Target.FOLLOWER)), rng.randrange(1000))


def _slow_steps(rng: random.Random) -> tuple[Step, ...]:
    """Slow down all servers, and check some guarantees, with or without the faults of single hosts."""
    if rng.random() >= SLOW_SHARE:
        return ()
    actions = ["check_recovery"] if rng.random() < 0.5 else []
    actions += [slowdown.__name__ for slowdown in rng.sample(slowness.SLOWDOWNS, rng.choice((0, 1, 1, 2, 3)))]
    for check in rng.sample(guarantees.CHECKS, 3):
        actions += rng.choices(list(FAULTS), k=rng.choice((0, 0, 1)))
        actions.append(check.__name__)
    actions.append("speed_up")
    return tuple(Step(action, rng.choice(list(Target)), rng.randrange(1000)) for action in actions)
