"""The cases of the search, and how a seed generates one. Times are in seconds, and rates per second."""

import math
import random
from dataclasses import dataclass, replace
from functools import partial

QUEUE = 0
"""Instead of a status: a call waits for a worker."""
NO_RESPONSE = 1
"""Instead of a status: the app closes the connection."""
RECOVERY_S = 60.0
EXPENSIVE_FACTOR = 30.0
BLOCKING_S = 20.0
"""How long a long poll blocks."""
OUTAGE_DELAY_S = 5.0
"""How long after the start of the disturbance a shared outage begins."""


@dataclass(frozen=True)
class App:
    """An instance, and its fault during the disturbance."""

    work_s: float = 0.02
    distance_s: float = 0.0
    """A delay that occupies no worker."""
    workers: int = 0
    """0 is unlimited."""
    weight: int = 1
    fault: str = ""
    """``slow``, ``cold`` (slow for 10 s), ``pausing`` (stops for a sixth of the time), ``hung``, ``starting``
    (refuses connections), ``failing``, or ``wrong`` (responds at once)."""
    degree: float = 1.0
    """The factor by which it is slow, the length of its pauses, or the fraction of its calls that fail."""
    delay_s: float = 0.0
    """How long after the start of the disturbance its fault begins."""
    status: int = 500
    """Of a failing or wrong response."""


@dataclass(frozen=True)
class Fleet:
    """Callers and the instances of one service. A TCP call is a connection, which stays open for ``work_s``."""

    apps: tuple[App, ...]
    rate: float
    callers: int = 1
    is_tcp: bool = False
    shows_statuses: bool = False
    """Whether its TCP connections carry HTTP/1."""
    healthy_status: int = 200
    """Of a right response."""
    errors_take_work: bool = False
    """Whether a call that fails at any instance first waits for a worker, and takes the usual time."""
    is_regular: bool = False
    """Whether calls arrive at fixed intervals, and not at random."""
    is_idempotent: bool = False
    spread: float = 0.0
    """The standard deviation of the logarithm of a call's work."""
    when_full: int = 503
    serves_abandoned: bool = False
    """Whether an app also works on the queued calls whose clients have left."""
    errors: float = 0.0
    """The fraction of the calls that fail at any instance. The next three are fractions too."""
    client_errors: float = 0.0
    long_polls: float = 0.0
    expensive: float = 0.0
    """These calls take `EXPENSIVE_FACTOR` times as long."""
    timeout_s: float = 10.0
    """When a client gives up."""
    warm_s: float = 0.0
    """The time before the disturbance."""
    disturbance_s: float = 30.0
    surge_s: float = 0.0
    """For how long the disturbance begins with five times the rate."""
    outage_s: float = 0.0
    """For how long all instances fail all calls, as when a dependency restarts."""
    recovers: bool = False
    """Whether the run continues after the disturbance."""


@dataclass(frozen=True)
class Host:
    """A proxy process with a CPU quota, which serves several instances and is paused once."""

    callers: int
    instances: int
    rate: float
    work_s: float = 0.5
    utilization: float = 0.4
    """The part of the quota that the calls use."""
    handshake_calls: float = 20.0
    """The CPU time of a handshake, as a multiple of a call's."""
    pause_s: float = 3.0
    timeout_s: float = 3.0


@dataclass(frozen=True)
class Rollout:
    """A canary release."""

    rate: float
    work_s: float = 0.02
    spread: float = 0.0
    errors: float = 0.0
    client_errors: float = 0.0
    is_grpc: bool = False
    outage_s: float = 0.0
    """For how long both versions fail half of their calls, during the first step."""
    cold_s: float = 0.0
    """For how long a good canary is slow after its start."""
    fault: str = ""
    """The canary is ``slow`` or ``failing``, as an `App`."""
    degree: float = 1.0
    status: int = 500
    """An HTTP or a gRPC status."""


Case = Fleet | Host | Rollout


@dataclass(frozen=True)
class Mix:
    """How often each kind of fleet is generated."""

    size_weights: dict[int, int]
    fault_weights: dict[str, int]
    distant: float
    """The fraction of the HTTP instances that are distant."""


USUAL = Mix(
    size_weights={2: 42, 3: 32, 4: 10, 5: 10, 8: 4, 12: 2},
    fault_weights={"slow": 5, "cold": 2, "pausing": 2, "hung": 2, "starting": 2, "failing": 4, "wrong": 3},
    distant=0.1,
)
HARDER = Mix(
    size_weights={2: 30, 3: 20, 4: 10, 5: 20, 8: 10, 12: 10},
    fault_weights={"slow": 1, "hung": 1, "starting": 1, "failing": 2, "wrong": 2},
    distant=0.15,
)
MIXES = {"usual": USUAL, "harder": HARDER}


def generate(seed: int, mix: Mix = USUAL) -> Case:
    chance = random.Random(seed)
    (kind,) = chance.choices((partial(_fleet, mix=mix), _host, _rollout), (92, 3, 5))
    return kind(chance)


def _between(chance: random.Random, low: float, high: float) -> float:
    """Return a number with two digits. All orders of magnitude are equally likely."""
    return float(f"{low * (high / low) ** chance.random():.2g}")


def _sometimes(chance: random.Random, probability: float, low: float, high: float) -> float:
    return _between(chance, low, high) if chance.random() < probability else 0.0


def _fleet(chance: random.Random, mix: Mix) -> Fleet:
    is_tcp = chance.random() < 0.2
    rate = _between(chance, 2, 100)
    work_s = _between(chance, 0.01, 30) if is_tcp else _between(chance, 0.002, 1)
    expensive = _sometimes(chance, 0.1, 0.01, 0.1)
    fleet = Fleet(
        apps=(),
        rate=rate,
        callers=chance.choice((1, 1, 1, 2, 4, 10)),
        is_tcp=is_tcp,
        is_regular=chance.random() < 0.3,
        is_idempotent=chance.random() < 0.5,
        spread=chance.choice((0.0, 0.2, 0.5, 1.0)),
        when_full=chance.choice((QUEUE, NO_RESPONSE, 503) if is_tcp else (QUEUE, QUEUE, QUEUE, 429, 500, 503)),
        serves_abandoned=chance.random() < 0.5,
        errors=_sometimes(chance, 0.4, 0.005, 0.3),
        client_errors=0.0 if is_tcp else _sometimes(chance, 0.3, 0.01, 0.6),
        long_polls=0.0 if is_tcp else _sometimes(chance, 0.1, 0.01, 0.5),
        expensive=expensive,
        timeout_s=round(max(_between(chance, 2, 30), 10 * work_s, 2 * EXPENSIVE_FACTOR * work_s * bool(expensive))),
        warm_s=chance.choice((0, math.ceil(150 / rate))),
        disturbance_s=max(15, round(500 / rate)),
        surge_s=_sometimes(chance, 0.1, 0.2, 2),
        outage_s=_sometimes(chance, 0.15, 1, 5),
        recovers=chance.random() < 0.2,
    )
    apps = _with_faults(chance, mix, fleet, _healthy_apps(chance, mix, fleet, work_s))
    fleet = replace(fleet, apps=tuple(apps))
    return _without_protocol(chance, fleet) if not is_tcp and chance.random() < 0.15 else fleet


def _without_protocol(chance: random.Random, fleet: Fleet) -> Fleet:
    """Return an HTTP service whose protocol is not declared. Each request has a connection of its own.

    A wrong instance may redirect too, so its healthy peers respond with 200.
    """
    has_wrong_app = any(app.fault == "wrong" for app in fleet.apps)
    return replace(
        fleet,
        is_tcp=True,
        shows_statuses=True,
        healthy_status=200 if has_wrong_app else chance.choice((200, 200, 302, 401)),
        errors=_sometimes(chance, 0.5, 0.05, 0.9),
        errors_take_work=chance.random() < 0.5,
        client_errors=0.0,
        long_polls=0.0,
    )


def _healthy_apps(chance: random.Random, mix: Mix, fleet: Fleet, work_s: float) -> list[App]:
    (count,) = chance.choices(tuple(mix.size_weights), tuple(mix.size_weights.values()))
    has_weights = chance.random() < 0.15
    weights = [chance.choice((1, 2, 5)) if has_weights else 1 for _ in range(count)]
    headroom = _sometimes(chance, 0.75, 1.1, 5)
    is_unequal = chance.random() < 0.25
    mean_work_s = work_s * math.exp(fleet.spread**2 / 2) * (1 + fleet.expensive * (EXPENSIVE_FACTOR - 1))
    apps = []
    for weight in weights:
        busy_workers = fleet.rate * weight / sum(weights) * mean_work_s
        size = _between(chance, 0.5, 2) if is_unequal else 1
        distance_s = 0.0 if fleet.is_tcp else _sometimes(chance, mix.distant, 0.01, 0.8)
        apps.append(App(work_s, distance_s, math.ceil(busy_workers * headroom * size), weight))
    return apps


def _with_faults(chance: random.Random, mix: Mix, fleet: Fleet, apps: list[App]) -> list[App]:
    """Give faults to at most half of the instances."""
    count = 0 if chance.random() < 0.2 else chance.randint(1, len(apps) // 2)
    for at in chance.sample(range(len(apps)), count):
        apps[at] = _with_fault(chance, mix, fleet, apps[at])
    return apps


def _with_fault(chance: random.Random, mix: Mix, fleet: Fleet, app: App) -> App:
    (fault,) = chance.choices(tuple(mix.fault_weights), tuple(mix.fault_weights.values()))
    if fault in ("slow", "cold"):
        return replace(app, fault=fault, degree=_between(chance, 2, 50))
    if fault == "pausing":
        return replace(app, fault=fault, degree=_between(chance, 0.1, 2), delay_s=_between(chance, 0.1, 2))
    if fault == "failing":
        status = NO_RESPONSE if fleet.is_tcp else chance.choice((500, 503, NO_RESPONSE))
        return replace(app, fault=fault, degree=min(1.0, _between(chance, 0.1, 2)), status=status)
    if fault == "wrong":
        return replace(app, fault=fault, status=200 if fleet.is_tcp else chance.choice((200, 302, 404)))
    return replace(app, fault=fault)


def _host(chance: random.Random) -> Host:
    return Host(
        callers=chance.randint(1, 3),
        instances=chance.randint(1, 2),
        rate=_between(chance, 8, 30),
        work_s=_between(chance, 0.05, 1),
        utilization=_between(chance, 0.1, 0.6),
        handshake_calls=_between(chance, 2, 30),
        pause_s=_between(chance, 1, 10),
        timeout_s=chance.choice((3, 5, 10)),
    )


def _rollout(chance: random.Random) -> Rollout:
    rollout = Rollout(
        rate=_between(chance, 10, 60),
        work_s=_between(chance, 0.005, 0.5),
        spread=chance.choice((0.0, 0.2, 0.5, 1.0)),
        errors=_sometimes(chance, 0.3, 0.005, 0.05),
        client_errors=_sometimes(chance, 0.3, 0.01, 0.3),
        is_grpc=chance.random() < 0.5,
        outage_s=_sometimes(chance, 0.2, 2, 30),
    )
    fault = chance.choice(("", "", "slow", "failing", "failing"))
    if fault == "slow":
        return replace(rollout, fault=fault, degree=_between(chance, 4, 20))
    if fault == "failing":
        status = chance.randint(1, 16) if rollout.is_grpc else chance.choice((403, 404, 429, 500, 501, 503))
        return replace(rollout, fault=fault, degree=_between(chance, 0.7, 1), status=status)
    return replace(rollout, cold_s=_sometimes(chance, 0.5, 5, 30))
