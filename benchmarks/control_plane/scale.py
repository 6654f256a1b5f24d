"""Measure idle cost and latency of three real servers with many simulated agents.

    python -m benchmarks.control_plane.scale [--agents 1000] [--instances-per-agent 10] [--steady 15] [--changes 10]
                                             [--denials 0]

All simulated agents run in this process, each with its own certificate, connection and link. Each sends heartbeats,
registers itself and its instances with checks, and watches what a real agent watches (its catalog and health rows,
and the CA roots) plus three services, one of which all agents watch. Reports registrations per second, memory and CPU
per server, the time for a change to reach the last agent, and the time to recover after all connections break at
once and after the leader dies. It also reports the CPU seconds of each server and of the simulation, which share
cores, and any agents marked dead. From the busiest server's cost per agent, it predicts what 10,000 agents would
need. Every agent needs a file descriptor here and on one server: see `ulimit -n`.

With ``--denials``, each agent also has a sidecar, whose views it watches and reports at once. The run then measures
the time from a wildcard denial to its confirmation.
"""

import argparse
import asyncio
import functools
import gc
import itertools
import json
import os
import random
import resource
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any, override

import psutil
import uvloop

from benchmarks.support import results
from node.agent.servers import server_link
from node.agent.servers.backend import RpcBackend
from node.agent.servers.known_servers import KnownServers
from node.agent.servers.server_link import ServerLink
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.enforcement_rpcs import (
    AppliedProxy,
    GetEnforcement,
    ReportApplied,
    Subject,
    get_enforcement,
)
from node.backend.protocol.wire import HeartbeatReply
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.simulated_partitions import FaultFilter
from node.backend.state_reads.views import canonical
from node.config.settings import ClusterConfig
from node.errors import NodeError
from node.security.tls import certificates as pki
from node.security.tls.certificates import issue_node_cert
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from raftstate.model.rows.catalog import (
    KIND_CONNECT_PROXY,
    PASSING,
    STREAM_CHECK,
    Check,
    Node,
    ServiceInstance,
    ServiceProxy,
)
from raftstate.model.rows.intention import DENY, WILDCARD, Intention
from raftstate.model.wire import to_msgpack
from raftstate.state import commands
from tests.support.nodes.processes import Mesh, mesh

WRITES_AT_ONCE = 256
STARTS_AT_ONCE = 64
FOLLOWED = 2
EVERYWHERE = "everywhere"
PREDICTED_AGENTS = 10_000
MIB = 1 << 20


class Link(ServerLink):
    """A link that limits concurrent dials. One process cannot run thousands of handshakes at once as thousands of
    hosts can, and the time spent queueing should not count against the servers.
    """

    places: asyncio.Semaphore
    patience = 4.0
    """Nor is the time that a handshake takes here among hundreds of others."""

    @override
    async def _dial_any(self, timeout_factor: float) -> ClientConnection | None:
        async with self.places:
            return await super()._dial_any(timeout_factor * self.patience)


class Agent:
    """One simulated agent. ``seen`` is the latest port that it saw for the service that all agents watch."""

    def __init__(self, number: int, config: ClusterConfig, instances: int, services: int) -> None:
        self.node = f"sim-{number}"
        self.row = Node(node=self.node, address="127.0.0.1", id=f"{number:032x}", meta={"zone": "a"})
        self.number, self.instances, self.services = number, instances, services
        issue_node_cert(config.tls_dir, self.node, "client", config.datacenter)
        context = client_context(TlsFiles(config.tls_dir), self.node, ALPN_RPC)
        servers = KnownServers({server.name: server.rpc_endpoint for server in config.servers()})
        self.link = Link(servers, lambda: context, config.datacenter, config.liveness, self)
        self.backend = RpcBackend(
            self.link, node=self.node, faults=FaultFilter(enabled=False), denial_note=str, on_exhausted=print
        )
        self.seen = 0
        self.on_seen: Callable[[], None] = lambda: None
        self.rows: dict[str, int] = {}
        self.tasks: list[asyncio.Task[None]] = []

    def trust(self) -> str:
        return ""

    def lockout(self) -> str:
        return ""

    def on_reply(self, reply: HeartbeatReply, sent_s: float, received_s: float) -> None:
        pass

    def on_heartbeat(self, connection: ClientConnection, reply: HeartbeatReply) -> None:
        self.backend.on_heartbeat(connection, reply)

    def on_cut_off(self, is_cut_off: bool) -> None:
        self.backend.on_cut_off(is_cut_off)

    def follow(self) -> None:
        loop = asyncio.get_running_loop()
        own = {"node": self.node}
        followed: list[tuple[str, dict[str, Any]]] = [
            ("catalog.node_rows", own),
            ("health.node", own),
            ("connect.roots", {}),
            ("health.service", {"service": EVERYWHERE}),
        ]
        rng = random.Random(-self.number)
        followed += [("health.service", {"service": f"s-{rng.randrange(self.services)}"}) for _ in range(FOLLOWED)]
        self.tasks = [loop.create_task(self._follow(name, params)) for name, params in followed]

    async def _follow(self, name: str, params: dict[str, Any]) -> None:
        key = f"{name} {params}"
        self.rows[key] = 0
        stream: Any = self.backend.subscribe(name, params)
        async with aclosing(stream):
            async for event in stream:
                self.rows[key] += 1
                if params.get("service") == EVERYWHERE:
                    for row in event.upserts.values():
                        self.seen = row["Service"]["Port"]
                    self.on_seen()

    async def start_sidecar(self) -> None:
        """Register a sidecar, and keep reporting the indexes of its views."""
        service = f"s-{self.number % self.services}"
        proxy = ServiceProxy(destination_service_name=service, destination_service_id=self.node)
        row = ServiceInstance(node=self.node, id="sidecar", service="sidecar", kind=KIND_CONNECT_PROXY, proxy=proxy)
        check = Check(node=self.node, check_id="stream", name=STREAM_CHECK, status=PASSING, service_id=row.id)
        await write(self, [commands.CatalogRegister(self.row, service=row, checks=(check,), skip_node_update=True)])
        views: list[tuple[str, dict[str, Any]]] = [
            ("intentions.match", {"by": "destination", "name": service, "instance": self.node}),
            ("config.get", {"kind": "service-defaults", "name": service}),
            ("config.get", {"kind": "proxy-defaults", "name": "global"}),
            ("connect.revocations", {}),
        ]
        indexes = {canonical(*view): 0 for view in views}
        changed = asyncio.Event()

        async def follow_view(name: str, params: dict[str, Any]) -> None:
            stream: Any = self.backend.subscribe(name, params)
            async with aclosing(stream):
                async for event in stream:
                    indexes[canonical(name, params)] = event.index
                    changed.set()

        async def report() -> None:
            for number in itertools.count():
                await changed.wait()
                changed.clear()
                rows = [AppliedProxy(row.id, service, indexes, destinations=(service,))]
                await call_operator(self.backend, ReportApplied(to_msgpack(rows), number=number))

        self.tasks += map(asyncio.create_task, (report(), *(follow_view(*view) for view in views)))

    def node_registration(self) -> commands.CatalogRegister:
        """What a real agent writes first: itself, with its liveness."""
        alive = Check(node=self.node, check_id="serfHealth", name="Serf Health Status", status=PASSING)
        return commands.CatalogRegister(node=self.row, checks=(alive,))

    def service_registrations(self) -> Iterator[commands.CatalogRegister]:
        """What a real agent writes next: each service, with its check."""
        for index in range(self.instances):
            name = f"s-{(self.number * self.instances + index) % self.services}"
            instance = f"{name}-{self.number}-{index}"
            service = ServiceInstance(
                node=self.node,
                id=instance,
                service=name,
                port=20000 + index,
                tags=("v1", "blue"),
                meta={"version": "1.2.3"},
            )
            check = Check(
                node=self.node, check_id=f"service:{instance}", name=f"Service '{name}' check", status=PASSING,
                service_id=instance, service_name=name, output="HTTP GET http://127.0.0.1/health: 200 OK",
            )  # fmt: skip
            yield commands.CatalogRegister(node=self.row, service=service, checks=(check,), skip_node_update=True)

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.backend.close()
        await self.link.stop()


async def for_all(agents: list[Agent], at_once: int, work: Callable[[Agent], Any]) -> None:
    places = asyncio.Semaphore(at_once)

    async def one(agent: Agent) -> None:
        async with places:
            await work(agent)

    await asyncio.gather(*(one(agent) for agent in agents))


async def start(agent: Agent) -> None:
    agent.link.start()
    await agent.link.connection(120.0)
    await write(agent, [agent.node_registration()])  # the heartbeat interval grows with the registered nodes
    agent.follow()


async def register(agent: Agent) -> None:
    await write(agent, agent.service_registrations())


async def write(agent: Agent, registrations: Iterable[commands.CatalogRegister]) -> None:
    for command in registrations:
        while True:
            try:
                (await agent.backend.apply(command, timeout_s=60.0)).unwrap()
                break
            except NodeError as error:
                print(f"  {agent.node}: {error}; trying again")
                await asyncio.sleep(0.5)


async def change(agents: list[Agent], port: int, *, timeout_s: float = 120.0) -> float:
    """Change the service that all agents watch; return the seconds until the last agent has seen it."""
    left = {agent.node for agent in agents if agent.seen != port}
    over = asyncio.Event()

    def seen(agent: Agent) -> None:
        if agent.seen == port:
            left.discard(agent.node)
            if not left:
                over.set()

    for agent in agents:
        agent.on_seen = lambda agent=agent: seen(agent)  # type: ignore[misc]  # mypy does not infer the default's type
    began = time.perf_counter()
    row = ServiceInstance(node=agents[0].node, id=EVERYWHERE, service=EVERYWHERE, port=port)
    node = Node(node=agents[0].node, address="127.0.0.1")
    command = commands.CatalogRegister(node=node, service=row, skip_node_update=True)
    (await agents[0].backend.apply(command, timeout_s=60.0)).unwrap()
    async with asyncio.timeout(timeout_s):
        await over.wait()
    return time.perf_counter() - began


async def confirm(agents: list[Agent]) -> None:
    """Wait until all sidecars have confirmed the intentions."""
    question = GetEnforcement((Subject.INTENTIONS,), (WILDCARD,), wait_s=60.0)
    result = await get_enforcement(agents[0].backend, question)
    assert result.enforced == len(agents), f"only {result.enforced} have confirmed: {result.proxies[:3]}"


async def deny(agents: list[Agent], source: str) -> float:
    """Deny a source's calls to all services; return the seconds until that is confirmed."""
    began = time.perf_counter()
    denial = Intention(id=str(uuid.uuid4()), source_name=source, destination_name=WILDCARD, action=DENY)
    (await agents[0].backend.apply(commands.UpsertIntention(denial), timeout_s=60.0)).unwrap()
    await confirm(agents)
    return round(time.perf_counter() - began, 2)


async def kill_leader(stage: Mesh, agents: list[Agent], timeout_s: float) -> float:
    """Return the seconds from the leader's death until a change has reached all agents."""
    await asyncio.to_thread(lambda: stage.supervisor.kill(stage.supervisor.leader()))
    return round(await change(agents, 1001, timeout_s=timeout_s), 1)


class Stopwatch:
    """What each phase took: time, CPU seconds of each server and of the simulation, and leaders lost."""

    def __init__(self, stage: Mesh, servers: list[psutil.Process], found: dict[str, Any]) -> None:
        self._stage, self._processes, self._found = stage, [*servers, psutil.Process()], found

    def _cpu(self) -> list[float]:
        return [sum(one.cpu_times()[:2]) for one in self._processes]

    def _term(self) -> int:
        return max(one.term for one in self._stage.supervisor.status())

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        term, began, cpu = self._term(), time.perf_counter(), self._cpu()
        yield
        took_s = time.perf_counter() - began
        *servers, simulation = (round(b - a, 2) for a, b in zip(cpu, self._cpu(), strict=True))
        phase = {"s": round(took_s, 2), "cpu_s_servers": servers, "cpu_s_simulation": simulation}
        phase["rss_mib_servers"] = rss_mib(self._processes[:-1])
        if lost := self._term() - term:
            phase["terms_lost"] = lost
        self._found[name] = phase
        print(f"{name}: {json.dumps(phase)}", flush=True)


def rss_mib(servers: list[psutil.Process]) -> list[int]:
    return [one.memory_info().rss // MIB for one in servers]


def per_core(phase: dict[str, Any]) -> list[float]:
    """Return what share of a core each server used, in percent."""
    return [round(cpu_s / phase["s"] * 100, 1) for cpu_s in phase["cpu_s_servers"]]


def extrapolation(found: dict[str, Any]) -> dict[str, Any]:
    """Return what an agent with its instances costs the busiest server, and a linear prediction from that.

    The prediction includes the server's own idle CPU in each agent's cost, so it is too high for a small run.
    """
    empty_mib = max(found["rss_mib_empty"])
    per_agent = {
        "rss_mib": max(found["rest"]["rss_mib_servers"]) - empty_mib,
        "cpu_percent_at_rest": max(found["cpu_percent_at_rest"]),
        "cpu_s_to_register": max(found["register"]["cpu_s_servers"]),
        "cpu_s_to_reconnect": max(found["heal"]["cpu_s_servers"]),
    }
    per_agent = {name: total / found["agents"] for name, total in per_agent.items()}
    predicted = {name: round(cost * PREDICTED_AGENTS) for name, cost in per_agent.items()}
    predicted["rss_mib"] += empty_mib
    return {
        "measured_per_agent": {name: round(cost, 5) for name, cost in per_agent.items()},
        f"predicted_for_{PREDICTED_AGENTS}_agents": predicted,
    }


def figures_of(found: dict[str, Any]) -> results.Figures:
    """Return the figures of a result file. ``found`` includes the extrapolation."""
    phases = [found[name] for name in ("connect", "register", "rest", "changes", "heal")]
    measured = {
        "agents": found["agents"],
        "instances": found["instances"],
        "MiB": max(found["rest"]["rss_mib_servers"]),
        "idle CPU %": max(found["cpu_percent_at_rest"]),
        "registration, CPU s": max(found["register"]["cpu_s_servers"]),
        "reconnection, CPU s": max(found["heal"]["cpu_s_servers"]),
        "change, s": found["change_to_all_ms"]["p50"] / 1000,
        "registration, s": found["register"]["s"],
        "reconnection, s": found["heal"]["s"],
        "leader's death, s": found["leader_death_s"],
        "elections": sum(phase.get("terms_lost", 0) for phase in phases),
        "failed nodes": found["dead_ever"],
    }
    prediction = found[f"predicted_for_{PREDICTED_AGENTS}_agents"]
    predicted = {
        "agents": PREDICTED_AGENTS,
        "instances": PREDICTED_AGENTS * found["instances"] / found["agents"],
        "MiB": prediction["rss_mib"],
        "idle CPU %": prediction["cpu_percent_at_rest"],
        "registration, CPU s": prediction["cpu_s_to_register"],
        "reconnection, CPU s": prediction["cpu_s_to_reconnect"],
    }
    figures = {row: {"measured": value} for row, value in measured.items()}
    for row, value in predicted.items():
        figures[row]["predicted"] = value
    return figures


async def measure(stage: Mesh, options: argparse.Namespace) -> dict[str, Any]:
    config = stage.supervisor.config
    servers = [
        psutil.Process(one.pid) for one in stage.supervisor.status() if one.role == "server" and one.pid
    ]  # the client agents of this cluster idle
    count, instances = options.agents, options.agents * options.instances_per_agent
    found: dict[str, Any] = {"agents": count, "instances": instances, "rss_mib_empty": rss_mib(servers)}
    watch = Stopwatch(stage, servers, found)
    Link.places = asyncio.Semaphore(min(STARTS_AT_ONCE, options.dials_at_once))
    agents = [Agent(number, config, options.instances_per_agent, max(1, instances // 10)) for number in range(count)]
    dead = Dead(agents[0])
    try:
        with watch.phase("connect"):
            await for_all(agents, STARTS_AT_ONCE, start)
        dead.start()
        with watch.phase("register"):
            await for_all(agents, WRITES_AT_ONCE, register)
        found["writes_per_s"] = round(instances / found["register"]["s"])
        await change(agents, 1)
        await asyncio.sleep(options.settle)
        with watch.phase("rest"):
            await asyncio.sleep(options.steady)
        found["cpu_percent_at_rest"] = per_core(found["rest"])
        with watch.phase("changes"):
            times = [await change(agents, port) for port in range(2, 2 + options.changes)]
        found["change_to_all_ms"] = {
            "p50": round(statistics.median(times) * 1000), "max": round(max(times) * 1000)
        }  # fmt: skip
        if options.denials:
            await for_all(agents, STARTS_AT_ONCE, Agent.start_sidecar)
            await confirm(agents)
            with watch.phase("denials"):
                times = [await deny(agents, f"caller-{number}") for number in range(options.denials)]
            print(f"confirmed after, in seconds: {times}", flush=True)
            found["denial_confirmed_s"] = times
        found["dead_before"] = len(dead.ever)
        Link.places = asyncio.Semaphore(options.dials_at_once)
        with watch.phase("heal"):
            for agent in agents:
                agent.link.replace(await agent.link.connection(10.0), "everyone at once")
            await change(agents, 1000, timeout_s=options.heal_timeout)
        await asyncio.sleep(options.settle)
        found["dead_after_heal"] = len(dead.ever)
        found["leader_death_s"] = await kill_leader(stage, agents, options.heal_timeout)
        await asyncio.sleep(3 * config.liveness.node_ttl_s)
        found["dead_ever"] = len(dead.ever)
    finally:
        await dead.stop()
        await asyncio.gather(*(agent.stop() for agent in agents))
    return found


class Dead:
    """Tracks the simulated nodes that the servers ever marked dead, which should be none. It queries as an agent
    does.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self.ever: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._watch())

    async def _watch(self) -> None:
        stream: Any = self._agent.backend.subscribe("health.state", {"state": "critical"})
        async with aclosing(stream):
            async for event in stream:
                nodes = (row["Node"] for row in event.upserts.values())
                self.ever.update(node for node in nodes if node.startswith("sim-"))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--agents", type=int, default=1000)
    parser.add_argument("--instances-per-agent", type=int, default=10)
    parser.add_argument("--steady", type=float, default=15.0, help="seconds at rest that are measured")
    parser.add_argument("--settle", type=float, default=5.0, help="seconds at rest before")
    parser.add_argument("--changes", type=int, default=10)
    parser.add_argument("--denials", type=int, default=0, help="wildcard denials whose confirmation is measured")
    parser.add_argument("--dials-at-once", type=int, default=200, help="of all that were lost at once")
    parser.add_argument("--heal-timeout", type=float, default=180.0)
    results.add_option(parser)
    options = parser.parse_args()
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    needed = max(hard, options.agents + 1000)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, needed))
    except ValueError, PermissionError:
        raise SystemExit(f"{options.agents} agents need more file descriptors than {hard}: ulimit -Hn") from None
    gc.disable()  # millions of objects live for as long as the run
    # Otherwise all agents take this process's delays for their server's, and dial the other servers too.
    server_link.HEARTBEAT_TIMEOUT_S *= Link.patience
    server_link.RACE_HANDSHAKE_AFTER_S *= Link.patience
    # Thousands of certificates of one CA, which nobody will need after a crash.
    pki._load_ca = functools.cache(pki._load_ca)
    os.fsync = lambda fd: None
    with tempfile.TemporaryDirectory() as directory, mesh(Path(directory)) as stage:
        found = uvloop.run(measure(stage, options))
    found |= extrapolation(found)
    print(json.dumps(found, indent=1))
    results.save(options.result, figures_of(found))


if __name__ == "__main__":
    main()
