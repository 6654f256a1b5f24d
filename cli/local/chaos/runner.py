"""Runs clients and faults against a cluster, then checks the history."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

import msgspec

from cli.errors import UserFacingError
from cli.local.chaos import host_faults, service_faults
from cli.local.chaos.audit import Unavailable, audit, lost, misplaced
from cli.local.chaos.calls import Caller, Route
from cli.local.chaos.history import Fault, History, LeaderSpan
from cli.local.chaos.host_faults import HOST_FAULTS
from cli.local.chaos.linearizability import Verdict, check, session_violations
from cli.local.chaos.load import Load
from cli.local.chaos.service_faults import SERVICE_FAULTS
from cli.local.chaos.system_faults import SmallDisks, clock_skew_prefix
from cli.local.chaos.topology import Topology, qualified
from cli.local.chaos.workload import Client, Recorder
from cli.local.cluster.slowness import FULL_SPEED, Slowness
from cli.local.cluster.supervisor import Supervisor

LEADER_POLL_S = 0.1
NodeAction = Callable[[str], object]
SLOW_FAULTS = {
    "slow-disk": (Slowness(disk_s=0.1), Slowness(disk_s=0.4), Slowness(disk_s=1.0)),
    "slow-link": (Slowness(bits_per_s=1e6), Slowness(bits_per_s=10e6, delay_s=0.05), Slowness(delay_s=0.2)),
}
"""How slow the servers may become."""
OVERLAPPING_FAULTS = ("kill", "pause", "partition", "one-way", "stall")
"""A slow fault ends with one of these, if the run has any, so that a slow cluster has to elect a leader."""
FAULT_KINDS = (
    "kill",
    "pause",
    "partition",
    "one-way",
    "kill-all",
    "disk-full",
    "skew",
    "link",
    "load",
    "stall",
    *SLOW_FAULTS,
    *SERVICE_FAULTS,
    *HOST_FAULTS,
)

# Bounds of the pause between faults, and of a fault's length.
FAULT_INTERVAL_S = (0.8, 2.5)
FAULT_DURATION_S = (0.5, 3.5)

STALL_S = 3.0
DURATION_FACTORS = {"link": 2.0, "slow-disk": 2.0, "slow-link": 2.0, **dict.fromkeys(HOST_FAULTS, 2.0)}
"""These faults last longer, so that some end before they are detected and some after."""
SKEWS_S = (-120.0, -5.0, 5.0, 120.0)
"""The clock skews to inject. Node certificates tolerate a skew of five minutes."""


class Options(msgspec.Struct, frozen=True):
    """The options of a run."""

    seed: int
    duration_s: float
    clients: int = 6
    faults: tuple[str, ...] = ("kill", "pause", "partition", "one-way", "kill-all", "disk-full")
    routes: tuple[Route, ...] = ()


class Report(msgspec.Struct, frozen=True):
    """The result of a run. It passed when every server recovered, nothing was lost or misplaced, every key is
    linearizable and no client's reads went backwards.
    """

    history: History
    verdicts: list[Verdict]
    session_violations: list[str]
    """The violations that `session_violations` found."""
    lost: list[str]
    """Acknowledged registrations and intentions that were missing after the run."""
    misplaced: list[str]
    """Registrations that were found in another datacenter than the one they were sent to."""
    unavailable: list[str]
    """The servers that did not recover, each with its last error and the end of its log."""
    errors: dict[str, int]
    acknowledged: int
    """The number of acknowledged registrations and intentions."""

    @property
    def passed(self) -> bool:
        return not (self.lost or self.misplaced or self.unavailable or self.session_violations) and all(
            v.linearizable for v in self.verdicts
        )


def kinds_for_turn(kinds: tuple[str, ...], turn: int) -> tuple[str, ...]:
    """Return the kinds to choose from. Services and servers take turns, so that a short run hits both."""
    is_turn_of_services = turn % 2 == 0
    return tuple(kind for kind in kinds if (kind in SERVICE_FAULTS) == is_turn_of_services) or kinds


class Faults:
    """The sequence of faults. The seed decides kinds and times; which node leads is looked up when a fault begins."""

    def __init__(self, topology: Topology, options: Options, recorder: Recorder, log: Callable[[str], None]) -> None:
        self.topology = topology
        self.datacenter = next(iter(topology.clusters))
        """The datacenter of the current fault."""
        self.options = options
        self.recorder = recorder
        self.log = log
        self.rng = random.Random(f"{options.seed}/faults")
        self.injected: list[Fault] = []
        self.caller = Caller(recorder.now_s)
        self._load: Load | None = None

    @property
    def cluster(self) -> Supervisor:
        return self.topology.clusters[self.datacenter]

    @property
    def disks(self) -> SmallDisks:
        return SmallDisks(self.cluster)

    async def run(self, until_s: float) -> None:
        """Inject faults until ``until_s``; each is undone before this returns, also when cancelled."""
        while True:
            await asyncio.sleep(self.rng.uniform(*FAULT_INTERVAL_S))
            kind = self.rng.choice(kinds_for_turn(self.options.faults, len(self.injected)))
            duration_s = self._duration_s(kind)
            if self.recorder.now_s() + duration_s > until_s:
                return
            if self.topology.federation:
                self.datacenter = self.rng.choice(list(self.topology.clusters))
            await self._run_fault(kind, duration_s, until_s)
            if not await self.caller.recovered():
                self.log("Calls have not recovered from this fault, and their failures may count for the next one.")

    def _duration_s(self, kind: str) -> float:
        duration_s = self.rng.uniform(*FAULT_DURATION_S) * DURATION_FACTORS.get(kind, 1.0)
        return STALL_S if kind == "stall" else duration_s

    async def _disturb_slow_cluster(self, until_s: float) -> None:
        kinds = [kind for kind in self.options.faults if kind in OVERLAPPING_FAULTS]
        if not kinds:
            return
        kind = self.rng.choice(kinds)
        duration_s = self._duration_s(kind)
        if self.recorder.now_s() + duration_s <= until_s:
            await self._run_fault(kind, duration_s, until_s)

    async def _run_fault(self, kind: str, duration_s: float, until_s: float) -> None:
        nodes = await self._targets(kind)
        names = qualified(nodes, self.datacenter)
        begin_s = self.recorder.now_s()
        self.log(f"{begin_s:6.1f} s  {kind} {', '.join(names)} for {duration_s:.1f} s")
        try:
            await _to_the_end(self._inject(kind, nodes))
            await asyncio.sleep(duration_s)
            if kind in SLOW_FAULTS:
                await self._disturb_slow_cluster(until_s)
        finally:
            await _to_the_end(self._undo(kind, nodes))
            self.injected.append(Fault(kind, tuple(names), begin_s, self.recorder.now_s()))

    async def _targets(self, kind: str) -> list[str]:
        if kind in SERVICE_FAULTS:
            return [self.rng.choice(list(service_faults.apps_of(self.cluster)))]
        if kind in HOST_FAULTS:
            return [self.rng.choice(host_faults.hosts_of(self.cluster))]
        servers = self.cluster.servers
        if kind in ("kill-all", "link"):
            return servers
        if kind == "stall":  # even a majority may stall without an election
            return sorted(self.rng.sample(servers, self.rng.randint(1, len(servers))))
        if kind in SLOW_FAULTS:  # often all of them, as with shared storage
            count = self.rng.choice((len(servers), self.rng.randint(1, len(servers))))
            return sorted(self.rng.sample(servers, count))
        minority = (len(servers) - 1) // 2
        targets = self.rng.sample(servers, self.rng.randint(1, max(1, minority)))
        if self.rng.random() < 0.5:
            leader, _ = await asyncio.to_thread(_leader, self.cluster)
            if leader and leader not in targets:
                targets[0] = leader
        return sorted(targets)

    async def _inject(self, kind: str, nodes: list[str]) -> None:
        if kind in SERVICE_FAULTS:
            self.caller.down.update(nodes)
            await asyncio.to_thread(service_faults.inject, self.cluster, kind, nodes[0])
            return
        if kind in HOST_FAULTS:
            self.caller.down.update(host_faults.silenced(self.cluster, kind, nodes[0]))
            await asyncio.to_thread(host_faults.inject, self.cluster, kind, nodes[0])
            return
        if kind in ("partition", "one-way"):
            await asyncio.to_thread(self.cluster.partition, nodes, one_way=kind == "one-way")
            return
        if kind in SLOW_FAULTS:
            await asyncio.to_thread(self.cluster.slow_down, dict.fromkeys(nodes, self.rng.choice(SLOW_FAULTS[kind])))
            return
        if kind == "link":
            await asyncio.to_thread(self.topology.cut_links, self.datacenter)
            return
        if kind == "load":
            agents = [name for name in self.cluster.names if name not in self.cluster.servers]
            self._load = Load([self.cluster.http_addr(node) for node in (*nodes, *agents)])
            await self._load.start()
            return
        skew_s = self.rng.choice(SKEWS_S) if kind == "skew" else 0.0
        actions: dict[str, NodeAction] = {
            "pause": self.cluster.pause,
            "stall": lambda node: self.cluster.api(node, 10.0).operator.stall(STALL_S),
            "disk-full": self.disks.fill,
            "skew": lambda node: self._restart(node, skew_s),
        }
        await _on_each(nodes, actions.get(kind, self.cluster.kill))

    async def _undo(self, kind: str, nodes: list[str]) -> None:
        if kind in (*SERVICE_FAULTS, *HOST_FAULTS):
            undo = host_faults.undo if kind in HOST_FAULTS else service_faults.undo
            try:
                await asyncio.to_thread(undo, self.cluster, kind, nodes[0])
            except UserFacingError as error:  # the run fails unless it recovers by the end
                self.log(str(error))
            self.caller.down.clear()
            return
        if kind in ("partition", "one-way", "link"):
            await asyncio.to_thread(self.topology.heal)
            return
        if kind in SLOW_FAULTS:
            await asyncio.to_thread(self.cluster.slow_down, dict.fromkeys(nodes, FULL_SPEED))
            return
        if kind == "load":
            assert self._load is not None
            await self._load.stop()
            return
        actions: dict[str, NodeAction] = {
            "pause": self.cluster.resume,
            "stall": lambda node: None,  # it ends automatically
            "disk-full": self._free_disk,
            "skew": self._restart,
        }
        # Do not wait for the node to be ready: making the clients wait is part of the test.
        await _on_each(nodes, actions.get(kind, lambda node: self.cluster.start([node])))

    def _restart(self, node: str, skew_s: float = 0.0) -> None:
        """Restart a node, with a wall clock that is ``skew_s`` seconds ahead of this machine's."""
        self.cluster.kill(node)
        self.cluster.start([node], clock_skew_prefix(skew_s) if skew_s else ())

    def _free_disk(self, node: str) -> None:
        """Free the disk and restart the node, which has stopped if it tried to write meanwhile."""
        self.disks.free(node)
        self.cluster.stop([node])
        self.cluster.start([node])


async def _to_the_end(step: Awaitable[None]) -> None:
    """Finish a step even if the caller is cancelled. Otherwise a thread could inject a fault that was undone."""
    task = asyncio.ensure_future(step)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


async def _on_each(nodes: list[str], action: NodeAction) -> None:
    """Run a blocking function for all nodes concurrently."""
    await asyncio.gather(*(asyncio.to_thread(action, node) for node in nodes))


def _leader(cluster: Supervisor) -> tuple[str, int]:
    """Return (node, term) of the leader according to the reachable nodes, or ``("", 0)``."""
    leaders = [(item.term, item.name) for item in cluster.status() if item.raft == "leader" and item.term]
    term, name = max(leaders, default=(0, ""))
    return name, term


async def _watch_leader(cluster: Supervisor, datacenter: str, recorder: Recorder, spans: list[LeaderSpan]) -> None:
    previous = None
    while True:
        current = await asyncio.to_thread(_leader, cluster)
        leader, term = current
        if current != previous:
            spans.append(
                LeaderSpan(recorder.now_s(), leader and qualified([leader], datacenter)[0], term, datacenter)
            )
        previous = current
        await asyncio.sleep(LEADER_POLL_S)


async def run(topology: Topology, options: Options, log: Callable[[str], None]) -> Report:
    """Run clients and faults for the given time, undo the faults, then check what was recorded."""
    recorder = Recorder(time.monotonic())
    spans: list[LeaderSpan] = []
    faults = Faults(topology, options, recorder, log)
    caller = faults.caller
    addresses = topology.addresses
    clusters = topology.clusters
    clients = [
        Client(f"c{n}", addresses, recorder, seed=options.seed, datacenters=list(clusters))
        for n in range(options.clients)
    ]
    watchers = [asyncio.ensure_future(_watch_leader(item, name, recorder, spans)) for name, item in clusters.items()]
    try:
        async with asyncio.TaskGroup() as group:
            injecting = group.create_task(faults.run(options.duration_s))
            for route in options.routes:
                group.create_task(
                    caller.run(route, lambda: injecting.done() and recorder.now_s() > options.duration_s)
                )
            await asyncio.gather(*(group.create_task(client.run(options.duration_s)) for client in clients))
            stopped_s = recorder.now_s()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    finally:
        for watcher in watchers:
            watcher.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)
    missing: list[str] = []
    extra: list[str] = []
    unavailable: list[str] = []
    for datacenter, cluster in clusters.items():
        for name, node in zip(cluster.servers, qualified(cluster.servers, datacenter), strict=True):
            try:
                contents = await audit(node, addresses[node], datacenter, recorder, options.seed)
            except Unavailable as error:
                unavailable.append(f"{node} ({cluster.state(name)}): {error}. Its log:\n{cluster.log_tail(name)}")
                continue
            missing += [f"{item}, queried at {node}" for item in lost(contents, recorder, datacenter)]
            extra += [f"{item}, queried at {node}" for item in misplaced(contents, recorder, datacenter)]
    history = History(
        options.seed, recorder.now_s(), recorder.operations, faults.injected, spans, stopped_s, caller.calls
    )
    log(f"checking {len(history.operations)} operations")
    return Report(
        history=history,
        verdicts=check(history.operations),
        session_violations=session_violations(history.operations),
        lost=missing,
        misplaced=extra,
        unavailable=unavailable,
        errors=recorder.errors,
        acknowledged=len(recorder.services) + len(recorder.intentions),
    )
