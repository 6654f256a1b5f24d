"""A simulated cluster for the check of the views. It plays several seeds, because it is expensive to install."""

import signal
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from tests.simulation.cluster import operations, program
from tests.simulation.cluster.clients import Clients
from tests.simulation.cluster.history import Outcome
from tests.simulation.cluster.hosts import AGENT, Failed, Service
from tests.simulation.cluster.mesh import call
from tests.simulation.cluster.plan import Plan
from tests.simulation.cluster.verdict import VIOLATIONS, Invariant, eventually, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.determinism import seed_everything
from tests.simulation.system.kernel import KERNEL, Process, Thread
from tests.simulation.system.network import NETWORK, Packet
from tests.support.views import check
from tests.support.views.truth import Step, Truth

RPC_PORT = 8300


class SimulatedCluster(check.Cluster):
    def __init__(self, world: World, plan: Plan) -> None:
        first = world.new_host(is_server=True)
        world.insist(partial(world.installation.bootstrap, first))
        for is_server in [True] * (plan.servers - 1) + [False] * plan.agents:
            operations.join(world, world.new_host(is_server=is_server))
        self._hosts = {host.name: host for host in world.hosts}
        self._world = world
        self._killed: dict[str, dict[str, Service]] = {}
        names = list(self._hosts)
        self.truth = Truth(names[: plan.servers], names[plan.servers :], can_isolate_agents=False)
        self.instances = {}
        world.insist(partial(first.run, "intentions create -replace -deny * api"))
        world.insist(partial(first.run, "intentions create -replace web api"))
        for service in ("web", "api"):
            instance = world.mesh.new_instance(self._hosts[self.truth.hosts[service]], service)
            world.insist(partial(world.mesh.deploy, instance))
            self.instances[service] = instance.id
        self.require([partial(self._all_vote, first.name, plan.servers)])
        NETWORK.drop_rules.append(self._is_cut)

    def _all_vote(self, node: str, servers: int) -> None:
        assert len(self.get(node, "status/peers")) == servers

    def _listens(self, node: str) -> bool:
        return any(key[-1] == RPC_PORT and item.backlog is not None for key, item in self._hosts[node].ports.items())

    def _is_cut(self, packet: Packet) -> bool:
        return packet.destination is not None and not self.truth.are_linked(
            packet.source.name, packet.destination.name
        )

    def run(self, node: str, command: str) -> check.Output:
        process = self._hosts[node].execute(command.split())
        return check.Output(process.exit_code, process.stdout.getvalue(), process.stderr.getvalue())

    def get(self, node: str, path: str) -> Any:
        try:
            return self._hosts[node].get(path)
        except Failed as error:
            if check.UNVERIFIED in str(error) and node not in self.truth.majority:
                return None
            raise

    def put(self, node: str, path: str, body: object) -> Any:
        return self._hosts[node].put(path, body)

    def inject(self, step: Step) -> None:
        for name in step.names:
            services = self._hosts[name].services
            hit = list(services.enabled) if step.is_host or name in self.truth.failed_hosts else [AGENT]
            match step.action:
                case "kill":
                    self._killed[name] = {key: services.enabled.pop(key) for key in hit}
                    for service in self._killed[name].values():
                        service.process.send_signal(signal.SIGKILL)
                case "start":
                    for key, service in self._killed.pop(name).items():
                        services.enable(key, service)
                case "restart":
                    services.enable(AGENT, services.disable(AGENT))
                case "pause":
                    for key in hit:
                        services.enabled[key].process.send_signal(signal.SIGSTOP)
                    if not self._listens(name):
                        self.truth.closed.add(name)
                case "resume":
                    for key in hit:
                        services.enabled[key].process.send_signal(signal.SIGCONT)

    def resize(self, servers: int) -> list[str]:
        """Take the steps of ``lictor cluster up``, which needs real processes."""
        world = self._world
        names = list(self.truth.servers)
        first = self._hosts[names[0]]
        while len(names) < servers:
            host = world.new_host(is_server=True)
            operations.join(world, host)
            self._hosts[host.name] = host
            names.append(host.name)
            self.require([partial(self._all_vote, first.name, len(names))])
        while len(names) > servers:
            host = self._hosts.pop(names.pop())
            world.insist(partial(first.run, f"operator raft transfer-leader -id {first.name}"))
            world.insist(partial(first.run, f"operator raft remove-peer -id {host.name}"))
            host.services.disable(AGENT)
            world.retire(host)
            world.insist(partial(self._deregister, first.name, host.name))
        return names

    def _deregister(self, server: str, name: str) -> None:
        if any(row["Node"] == name for row in self.get(server, "catalog/nodes")):
            self._hosts[server].run(f"force-leave {name}")

    def call(self) -> bool:
        try:
            return self._hosts[self.truth.hosts["web"]].call(call) == self.instances["api"]
        except Failed:
            return False

    def require(self, *stages: Sequence[Callable[[], None]]) -> None:
        deadline = KERNEL.now + check.DEADLINE_S

        def repeat(view: Callable[[], None], done: threading.Event) -> None:
            eventually(Invariant.CONVERGENCE, partial(self._attempt, view), deadline - KERNEL.now)
            done.set()

        for views in stages:
            events = [threading.Event() for _ in views]
            for view, done in zip(views, events, strict=True):
                Thread(KERNEL.process, partial(repeat, view, done))
            for done in events:
                done.wait()

    def _attempt(self, view: Callable[[], None]) -> None:
        try:
            view()
        except (AssertionError, Failed) as error:
            raise Failed(f"{view.func.__name__} {view.args[1:]} disagrees with {self.truth}: {error}") from None


def play(seeds: range, plan: Plan, directory: str) -> Outcome:
    seed_everything(plan.seed)
    program.scale_raft(plan.batch_entries, plan.snapshot_entries, plan.heartbeat_s)
    NETWORK.latency_s = plan.latency_s
    KERNEL.directory = directory
    KERNEL.on_crash = partial(violate, Invariant.NO_CRASH)
    world = World(plan.installation(plan.servers), Clients(plan.client_pause_s))

    def operate() -> None:
        cluster = SimulatedCluster(world, plan)
        for seed in seeds:
            check.play(cluster, seed, world.narrate)
        KERNEL.halt()

    Process(KERNEL.machine, "shell", operate, {})
    KERNEL.run()
    violation = next(iter(VIOLATIONS), None)
    return Outcome(plan, violation, world.story, KERNEL.history, KERNEL.fingerprint(), KERNEL.now, 0, 0, 0)
