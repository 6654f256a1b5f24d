"""Generates a mesh, its harmless habits and its slowdowns from a seed. Pure."""

from dataclasses import dataclass, field
from random import Random

CLIENT = "client"
ENTRY = "s0"
HABITS = ("calm", "heavy-tail", "long-poll", "stream", "idle-pool", "blocking-pop", "background-job")
SLOWDOWNS = ("service", "lock", "instance", "network", "queue", "retries", "injected", "calls")
HABITS_PER_MESH = 3
SLOWDOWNS_PER_MESH = 5


@dataclass
class Service:
    """An application. The trial changes the last fields while it runs."""

    name: str
    protocol: str
    work_s: float
    instances: int = 1
    is_declared: bool = True
    """Whether the mesh knows its protocol."""
    calls: dict[str, int] = field(default_factory=dict)
    """How often each request calls each upstream."""
    is_parallel: bool = False
    fans_out_to: str = ""
    """An upstream that gets several more calls at once, with which one connection cannot keep up."""
    pool_size: int = 8
    """Of the connections to each TCP upstream."""
    closes_statements: bool = False
    """Whether each of its TCP calls is followed by a message that gets no response."""
    extra_s: dict[int, float] = field(default_factory=dict)
    """By the number of the instance."""
    is_locked: bool = False
    fails_after_s: float = 0.0
    """If set, the first attempt of each request fails after this long."""
    network_s: float = 0.0


@dataclass(frozen=True)
class Case:
    """A habit or a slowdown, and the calls that it concerns."""

    kind: str
    caller: str
    service: str


@dataclass
class Plan:
    """One mesh. Its ``client`` calls `ENTRY` at a fixed rate, or from a few loops that wait for each response."""

    services: dict[str, Service]
    requests_per_s: float
    client_loops: int
    habits: list[Case]
    slowdowns: list[Case]


def generate(seed: int) -> Plan:
    """Return a mesh of 4 to 10 services, not counting the client."""
    random = Random(seed)
    count = random.randint(4, 10)
    services = {CLIENT: Service(CLIENT, "tcp", 0.0, calls={ENTRY: 1})}
    required = ["http", "http", "grpc", "tcp"]
    callers: list[Service] = []
    for number in range(count):
        protocol = required[number] if number < len(required) else random.choice(required)
        service = Service(f"s{number}", protocol, random.uniform(0.003, 0.03), random.choice((1, 1, 2)))
        service.is_declared = number < 2 or protocol != "http" or random.random() < 0.5
        service.is_parallel = random.random() < 0.3
        service.pool_size = random.choice((2, 4, 8))
        if callers:
            random.choice(callers[-3:]).calls[service.name] = random.choice((1, 1, 2)) if protocol == "tcp" else 1
        if protocol != "tcp":
            callers.append(service)
        services[service.name] = service
    random.choice(callers).calls.setdefault("s3", 1)  # often a second caller of the same database
    edges = [(caller, services[name]) for caller in services.values() for name in caller.calls]
    kinds = [HABITS[(seed * HABITS_PER_MESH + number) % len(HABITS)] for number in range(HABITS_PER_MESH)]
    habits = [_habit(kind, edges, random) for kind in kinds]
    slowdowns: list[Case] = []
    for kind in random.sample(SLOWDOWNS, len(SLOWDOWNS)):
        suitable = [edge for edge in edges if _suits(kind, *edge)]
        if suitable and len(slowdowns) < SLOWDOWNS_PER_MESH:
            slowdowns.append(_slowdown(kind, *random.choice(suitable)))
    return Plan(services, random.uniform(1.2, 2.0), random.choice((0, 0, 5)), habits, slowdowns)


def _habit(kind: str, edges: list[tuple[Service, Service]], random: Random) -> Case:
    if kind == "calm":
        return Case(kind, CLIENT, ENTRY)
    if kind == "heavy-tail":
        return Case(kind, CLIENT, random.choice([service.name for _, service in edges if service.name != ENTRY]))
    protocols = ("http", "grpc") if kind in ("long-poll", "stream") else ("tcp",)
    caller, service = random.choice([edge for edge in edges if edge[1].protocol in protocols])
    is_worker = kind == "blocking-pop" and random.random() < 0.5
    return Case(kind, CLIENT if is_worker else caller.name, service.name)


def _suits(kind: str, caller: Service, service: Service) -> bool:
    is_inner_http = service.protocol == "http" and service.is_declared and caller.name != CLIENT
    conditions = {
        "lock": service.protocol == "tcp",
        "instance": service.protocol != "tcp" and service.is_declared,
        "queue": is_inner_http and caller.instances == 1,
        "retries": is_inner_http,
        "calls": not service.calls,
    }
    return conditions.get(kind, True)


def _slowdown(kind: str, caller: Service, service: Service) -> Case:
    """Return the case, and prepare the services for it."""
    if kind == "instance":
        service.instances = 2
    elif kind == "queue":
        caller.fans_out_to = service.name
    elif kind == "calls":
        service.work_s = max(service.work_s, 0.1)
        caller.is_parallel = False
        caller.pool_size = 16
    return Case(kind, caller.name, service.name)
