"""What the operator knows: the hosts that should form the cluster, and the faults that are active."""

import itertools
import math
import random
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.simulation.cluster.clients import Clients
from tests.simulation.cluster.hosts import AGENT, Failed, Fault, Host, Interrupted
from tests.simulation.cluster.installations import SERVERS_NAME, Installation
from tests.simulation.cluster.locks import Locks
from tests.simulation.cluster.mesh import Mesh
from tests.simulation.cluster.policies import Policies, Stamps
from tests.simulation.cluster.registrations import Registrations
from tests.simulation.cluster.slowness import Speeds, speed_up
from tests.simulation.cluster.traffic import Traffic
from tests.simulation.cluster.verdict import Invariant, eventually
from tests.simulation.cluster.watches import Watches
from tests.simulation.system.kernel import KERNEL, Thread, WaitQueue, sleep
from tests.simulation.system.network import NETWORK

WRITE_S = 0.5
"""Enough for a write in a healthy cluster."""
CLOCK_TOLERANCE_S = 300
FaultKind = Callable[["World", Host], AbstractContextManager[None]]


class Backup(NamedTuple):
    file: Path
    keys: list[str]
    """The writes that were acknowledged before it was taken."""
    is_allowed: bool
    """Whether its intention lets ``web`` call ``api``."""
    stamps: Stamps


class World:
    def __init__(self, installation: Installation, clients: Clients) -> None:
        self.installation = installation
        self.clients = clients
        self.mesh = Mesh()
        self.policies = Policies()
        self.traffic = Traffic(self)
        self.watches = Watches()
        self.locks = Locks()
        self.registrations = Registrations()
        self.hosts: list[Host] = []
        self.retired: list[Host] = []
        self.abandoned: list[str] = []
        """The names of hosts that are gone, but that nobody has expelled. The catalog may still list them."""
        self.lasting_findings: set[str] = set()
        """The codes of the findings that this history has given a reason for, and that outlast the final checks."""
        self.faults: list[Fault] = []
        self.speeds = Speeds()
        self.fault_ended_at = -math.inf
        self.interruptions: list[float] = []
        """If this has a delay, the first command that takes longer is killed."""
        self.is_finalized = True
        self.backup: Backup | None = None
        self.random = random.Random(0)
        """Seeded again for each step, whose choices therefore stay the same when other steps are left out."""
        self.story: list[str] = []
        self._numbers = itertools.count(1)
        self._addresses = itertools.count(101)
        self._fault_ended = WaitQueue()
        NETWORK.names[SERVERS_NAME] = lambda: [host.address for host in self.servers]

    @property
    def servers(self) -> list[Host]:
        return [host for host in self.hosts if host.is_server]

    @property
    def healthy_hosts(self) -> list[Host]:
        """The hosts without a fault. They all reach each other."""
        return [host for host in self.hosts if all(fault.host is not host for fault in self.faults)]

    @property
    def has_healthy_majority(self) -> bool:
        return 2 * sum(host.is_server for host in self.healthy_hosts) > len(self.servers)

    @property
    def working_hosts(self) -> list[Host]:
        """The hosts that must be able to use the cluster. A server needs its own path to the leader."""
        if not self.has_healthy_majority:
            return []
        is_split = any(fault.name in ("partial_partition", "inbound_firewall") for fault in self.faults)
        return [host for host in self.healthy_hosts if not (host.is_server and is_split)]

    @property
    def is_mesh_controlled(self) -> bool:
        """Whether each instance is on a working host or on one that is off, and both services have a live one."""
        mesh = self.mesh
        hosts = [item.host for item in (*mesh.instances("web"), *mesh.instances("api")) if item.host.is_on]
        working = [host for host in self.working_hosts if host.services.pid_of(AGENT) and not host.is_leaving]
        has_quorum = 2 * sum(host.is_on for host in self.servers) > len(self.servers)
        has_instances = all(mesh.live_instances(service) for service in ("web", "api"))
        has_callers = all(item.host.is_on for item in mesh.instances("web"))
        return has_quorum and has_instances and has_callers and all(host in working for host in hosts)

    def narrate(self, text: str) -> None:
        KERNEL.record(f"== {text}")
        self.story.append(f"{KERNEL.now:9.3f} {text}")

    def new_address(self) -> str:
        return f"10.0.0.{next(self._addresses)}"

    def new_host(self, *, is_server: bool, name: str = "", address: str = "") -> Host:
        number = next(self._numbers)
        role = "server" if is_server else "agent"
        directory = Path(KERNEL.directory, f"host-{number}")
        name = name or f"{role}-{number}"
        host = Host(name, address or self.new_address(), directory, self.interruptions, is_server=is_server)
        self.hosts.append(host)
        return host

    def start_client(self, host: Host) -> None:
        Thread(KERNEL.process, partial(self.clients.run, host))
        self.watches.start(host)
        self.attempt_later(self.registrations.register, host, 0)
        self.attempt_later(self.locks.hold, host, 0)

    def attempt_later(self, action: Callable[[Host], None], host: Host, delay_s: float) -> None:
        """Do something in the background, which may fail."""

        def run() -> None:
            sleep(delay_s)
            with suppress(Failed):
                action(host)

        Thread(KERNEL.process, run)

    def retire(self, host: Host) -> None:
        host.is_retired = True
        host.power_off()
        self.hosts.remove(host)
        self.retired.append(host)

    def abandon(self, host: Host) -> None:
        self.narrate(f"{host.name} is terminated")
        self.retire(host)
        self.abandoned.append(host.name)

    def a_server(self, besides: Host | None = None) -> Host:
        """Return a server to run a command on, preferably a healthy one."""
        servers = [host for host in self.servers if host is not besides]
        return self.random.choice([host for host in servers if host in self.healthy_hosts] or servers)

    def leader(self) -> Host | None:
        with suppress(Failed):
            address = self.a_server().get("status/leader").partition(":")[0]
            return next((host for host in self.servers if host.address == address), None)
        return None

    def inject(self, kind: FaultKind, host: Host, duration_s: float | None) -> None:
        """Apply a fault in the background.

        A transient one starts a little later, within the next operation, and at a bad moment for clients: during a
        write through its host or just after the response, and just before reads through all hosts.
        """
        fault = Fault(kind.__name__, host, duration_s)
        effect = kind(self, host)
        delay_s = self.random.uniform(0, self.random.choice((0.05, 0.3, 2))) if duration_s else 0
        write_s = random.choice((WRITE_S, random.uniform(0, 4 * NETWORK.latency_s + Host.sync_s)))

        def run() -> None:
            if not fault.healed.wait(delay_s):
                if duration_s:
                    self.clients.start_write(host, write_s)
                    self.clients.start_reads()
                self.narrate(f"{fault.name} of {fault.host.name} begins")
                with effect:
                    fault.healed.wait(fault.duration_s)
                self.narrate(f"{fault.name} of {fault.host.name} ends")
            self.faults.remove(fault)
            self.fault_ended_at = KERNEL.now
            self._fault_ended.notify()

        self.faults.append(fault)
        host.faults.append(fault)
        Thread(KERNEL.process, run)

    def await_transient_faults(self) -> None:
        self._fault_ended.wait_for(lambda: all(fault.duration_s is None for fault in self.faults))

    def heal(self, hosts: list[Host] | None = None) -> None:
        """End the lasting faults of some or all hosts, and wait for their transient ones."""
        if hosts is None:
            speed_up(self)
        faults = [fault for fault in self.faults if hosts is None or fault.host in hosts]
        for fault in faults:
            if fault.duration_s is None:
                fault.healed.set()
        self._fault_ended.wait_for(lambda: not any(fault in self.faults for fault in faults))

    def add_instance(self, host: Host, service: str) -> None:
        """First correct a server's clock that is far ahead. As the leader, it signs leaves that are not valid yet."""
        if ahead := [server for server in self.servers if server.clock_offset_s > CLOCK_TOLERANCE_S]:
            self.heal(ahead)
        self.insist(partial(self.mesh.deploy, self.mesh.new_instance(host, service)))

    def insist[T](self, attempt: Callable[[], T]) -> T:
        """Try part of a procedure despite the faults. If that fails, it must succeed once they are healed."""
        with suppress(Failed):
            with suppress(Interrupted):
                return attempt()
            return attempt()
        self.heal()
        return eventually(Invariant.PROCEDURE, attempt)
