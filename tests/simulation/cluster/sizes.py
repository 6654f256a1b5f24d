"""Checks that no table, and no kind of task or timer, keeps something for each instance, session or key that is gone.

Nothing has to be registered for this: it measures the attributes of every object that an event loop can reach.
"""

import asyncio
import gc
from collections import Counter, deque
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from types import FrameType, ModuleType

from tests.simulation.cluster import checks
from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.program import PACKAGES
from tests.simulation.cluster.verdict import Invariant, eventually, require
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import Process, sleep

FOLDER_STREAMS = 8
"""As in `node.observability.history.streams`, which must not be imported before the clock is replaced."""
ROUNDS = 8
GROWTH_MAX = ROUNDS - 2
IDLE_S = 70.0
EXPIRY_S = 600.0
PAUSE_S = 20.0
"""A measurement takes about as much CPU time as simulating this long."""
SHARED_MODULES = ("tests.simulation.system.sockets", "tests.simulation.system.kernel", "logging", "typing")
OPAQUE_TYPES = (str, bytes, int, float, type, ModuleType, FrameType, asyncio.AbstractEventLoop)
CONTAINERS = (dict, list, set, deque)
BOUNDED = {
    "Actors._encoded": "CACHE_SIZE",
    "Archive._tails": "the number of streams",
    "Authorizer._names": "one entry for each kind of ACL resource",
    "ChangeTimes._times": "TIMES_MAX",
    "Changes.rows": "TOMBSTONES_MAX",
    "Changes.tombstones": "TOMBSTONES_MAX",
    "Deadlines._due": "twice the TTL of a destroyed session",
    "Deadlines._heap": "a multiple of the current deadlines",
    "Departures._deregistered": "DEREGISTERED_MAX",
    "HeadCache._fields": "the cache's size",
    "HeadCache._heads": "the cache's size",
    "Ledger._earlier_usage": "PARTIES_MAX",
    "Ledger._sidecars": "DISCONNECTED_SIDECARS_MAX",
    "Ledger._usage": "PARTIES_MAX",
    "LockDelays.rows": "a cleanup at every 64th log index",
    "LogState.entries": "log compaction",
    "RecentChanges._removed_proxies": "REMOVED_PROXIES_MAX",
    "RenderCache._bodies": "the cache's size",
    "Requests.large": "REQUEST_WEIGHT_MAX",
    "Requests.rows": "the number of request IDs that are kept",
    "ServicePlans._source": "the watch keys of one query, on each server that has run it",
    "Streams._counts": "COUNTED_MAX",
    "TokenCheck._versions": "CACHE_SIZE",
    "Tokens.resolved": "RESOLVED_MAX",
    "Tombstones.rows": "TOMBSTONES_MAX",
    "Tombstones.order": "TOMBSTONES_MAX",
    "TreeTombstones.rows": "TOMBSTONES_MAX",
    "TreeTombstones.order": "TOMBSTONES_MAX",
    "TrustBundle._validities": "CHAINS_MAX",
    "_View.rows": "the size of a query result, on each server that its subscribers have moved to",
}
"""The tables that keep entries for longer, and what limits each."""
COUNTED_AS = {"ServerConnection._subscription_tasks": ("ServerConnection._feeds", "_View.rpc_subscribers")}
"""A subscription at a server that was behind is a task, and becomes a feed when its agent moves."""


def check_churn(world: World) -> None:
    checks.check_recovery(world)
    host = world.random.choice(world.hosts)
    with world.clients.suspended(), world.traffic.suspended():
        world.insist(partial(_open_history_streams, host))
        for _ in range(2):  # these fill the caches
            _churn(world, host)
        sleep(IDLE_S)
        before = measure(world)
        for _ in range(ROUNDS):
            _churn(world, host)
        sleep(IDLE_S)
        eventually(Invariant.BOUNDED, partial(_require_no_growth, world, before), EXPIRY_S, PAUSE_S)


def _open_history_streams(host: Host) -> None:
    """Write to each stream into which the history hashes folders. A stream's first record starts a file."""
    for number in range(FOLDER_STREAMS):  # the CRCs of these names differ in their last three bits
        host.put(f"kv/folder-{number}/key")


def _churn(world: World, host: Host) -> None:
    """Create and use an instance, a service, a session and keys, each with a new name, and delete them."""
    instance = world.mesh.new_instance(host, "api")
    world.insist(partial(world.mesh.deploy, instance))
    eventually(Invariant.PROXIES, world.mesh.require_calls)
    world.insist(partial(_run_job, host, f"job-{instance.number}"))
    world.insist(partial(world.mesh.undeploy, instance))


def _run_job(host: Host, name: str) -> None:
    host.put("agent/service/register", {"Name": name, "Check": {"TTL": "10m", "Status": "passing"}})
    session = host.put("session/create", {"TTL": "1h"})["ID"]
    host.put(f"kv/{name}?acquire={session}")
    for path in (f"kv/{name}", f"health/service/{name}"):
        host.get(f"{path}?index=1000000&wait=100ms")
    host.put(f"session/destroy/{session}")
    host.delete(f"kv/{name}")
    host.put("txn", [{"KV": {"Verb": "set", "Key": f"{name}/{number}"}} for number in range(100)])
    host.delete(f"kv/{name}/?recurse")
    require(not host.get(f"kv/{name}/?keys"), f"the deleted tree {name}/ still has keys")
    host.put(f"agent/service/deregister/{name}")


def _require_no_growth(world: World, before: Counter[tuple[str, str]]) -> None:
    grown = [
        f"{owner}: {name} has grown by {count}"
        for (owner, name), count in (measure(world) - before).items()
        if count > GROWTH_MAX
    ]
    require(not grown, "\n".join([f"after {ROUNDS} rounds of churn:", *sorted(grown)]))


def _kind_of(file: Path) -> str:
    """Backups are counted apart from the list of them in the same directory."""
    return "*.snap" if file.match("backups/*.snap") else file.parent.name


def measure(world: World) -> Counter[tuple[str, str]]:
    """Return each program's sizes, summed over the hosts: client agents move between servers with their watches."""
    sizes: Counter[tuple[str, str]] = Counter()
    for host in world.hosts:
        sizes.update(("files", _kind_of(path)) for path in host.directory.rglob("*"))
        for process in host.processes:
            for name, size in _sizes(process):
                for table in COUNTED_AS.get(name, (name,)):
                    sizes[process.name, table] += size
    return sizes


def _sizes(process: Process) -> Iterator[tuple[str, int]]:
    loop = process.main_thread.loop
    if loop is None:
        return
    tasks = sorted(asyncio.all_tasks(loop), key=hash)
    timers = [timer for timer in loop._scheduled if not timer.cancelled()]
    yield "sockets", len(process.descriptors)
    yield "timers", len(timers)
    for task in tasks:
        yield f"task {task.get_coro().__qualname__}", 1
    yield from _tables([*tasks, *timers, loop._selector])


def _tables(roots: list[object]) -> Iterator[tuple[str, int]]:
    """Yield the size of each container, named after the nearest attribute of Lictor's that leads to it."""
    seen = {}
    queue = deque(("", root) for root in roots)
    while queue:
        name, value = queue.popleft()
        if id(value) in seen or name in BOUNDED or _is_opaque(value):
            continue
        seen[id(value)] = value
        if name and isinstance(value, CONTAINERS):
            yield name, len(value)
        queue.extend(_children(name, value))


def _is_opaque(value: object) -> bool:
    """Whether an object has a fixed limit, or leads to what all simulated processes share."""
    if isinstance(value, deque):
        return value.maxlen is not None
    if isinstance(value, dict):
        return "__name__" in value  # a module's globals
    return _is_opaque_type(type(value))


@cache
def _is_opaque_type(kind: type) -> bool:
    return issubclass(kind, OPAQUE_TYPES) or kind.__module__.startswith(SHARED_MODULES)


def _children(name: str, value: object) -> Iterator[tuple[str, object]]:
    kind = type(value)
    if kind.__module__.partition(".")[0] in PACKAGES and not isinstance(value, (dict, list, tuple)):
        slots = [slot for base in kind.__mro__ for slot in vars(base).get("__slots__", ())]
        for attribute in (*slots, *getattr(value, "__dict__", ())):
            yield f"{kind.__name__}.{attribute}", getattr(value, attribute, None)
    else:
        is_container = isinstance(value, (*CONTAINERS, tuple))
        inherited = name if is_container else ""  # local variables and the tables of libraries are not measured
        yield from ((inherited, child) for child in gc.get_referents(value))
