"""Calls between hosts while each node in turn is restarted, partitioned, moved to another address and replaced.

Three hosts have a server each. Two have an instance of the called service behind a sidecar, and one has the caller.
"""

import itertools
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.hosts.cluster import ROOT, HostCluster, environment, host_cluster, wait_until

SERVERS = ("server-1", "server-2", "server-3")
CALLER, INSTANCES = "client-1", ("client-2", "client-3")
CUT_S = 3.0
CALL = str(ROOT / "examples/echo_client.py")
SERVE = str(ROOT / "examples/echo_server.py")


class Harm(NamedTuple):
    """A change that took an instance away, from its start until the caller's agent knew the result."""

    name: str
    began: float
    ended: float


@dataclass
class Report:
    """The result of a run."""

    calls: int = 0
    changes: list[str] = field(default_factory=list)
    """Each change, and how long it took until all was well again."""
    lost: list[str] = field(default_factory=list)
    excused: list[str] = field(default_factory=list)
    """Lost calls that an instance took before its loss could be noticed."""


class Run:
    """One run on a cluster."""

    def __init__(self, cluster: HostCluster, say: Callable[[str], None]) -> None:
        self.cluster, self.say = cluster, say
        self.harms: list[Harm] = []
        self.changes: list[str] = []
        self.log = cluster.network.directory / "calls.log"

    def start_instance(self, host: str) -> None:
        """Start the called program and its sidecar."""
        self.cluster.start_program(host, sys.executable, SERVE)
        self.cluster.connect(host, "api", port=8080, protocol="http")

    def begin(self) -> subprocess.Popen[bytes]:
        """Start everything; return the program that calls. It writes a line for each call to `log`."""
        cluster = self.cluster
        cluster.start()
        cluster.wait_ready()
        cluster.lictor(CALLER, "intentions", "create", "web", "api")
        for host in INSTANCES:
            self.start_instance(host)
        cluster.connect(CALLER, "web", upstreams="api")
        caller = cluster.hosts[CALLER]
        environ = {**environment(), "BACKEND_ADDR": "localhost:21000"}
        wait_until(lambda: caller.run(sys.executable, CALL, env=environ, check=False).returncode == 0)
        with self.log.open("wb") as log:
            return caller.start(sys.executable, CALL, "load", env=environ, stdin=subprocess.PIPE, stdout=log)

    def change(self, what: str, name: str) -> None:
        """Do one thing to one node, and wait until all is well again."""
        began = time.monotonic()
        getattr(self, what)(name)
        self.wait_well()
        ended = time.monotonic()
        if name in INSTANCES and what != "restart":
            self.harms.append(Harm(f"{what} {name}", began, ended))
        self.changes.append(f"{what} {name}: {ended - began:.1f} s")
        self.say(self.changes[-1])

    def restart(self, name: str) -> None:
        """Restart a node's agent."""
        self.cluster.stop(name)
        self.cluster.start(name)

    def cut_off(self, name: str) -> None:
        """Cut a host off from all others for a while."""
        self.cluster.network.cut(self.cluster.hosts[name])
        time.sleep(CUT_S)
        self.cluster.network.heal()

    def move(self, name: str) -> None:
        """Give a host another address; its operator writes that in the file, and reloads or restarts the agents."""
        self.cluster.hosts[name].change_address()
        self.cluster.write_config()
        if name in SERVERS:
            self.restart(name)
        for host in self.cluster.hosts:
            self.cluster.lictor(host, "reload", check=False)

    def replace(self, name: str) -> None:
        """Lose a host with its files, and put another in its place."""
        self.cluster.replace(name)
        self.cluster.start(name)
        if name in INSTANCES:
            self.cluster.wait_ready(name)
            self.start_instance(name)

    def wait_well(self) -> None:
        """Wait until all agents are ready, one server may be lost again, and the caller's agent has both
        instances at their present addresses."""
        self.cluster.wait_ready()
        wait_until(lambda: '"FailureTolerance":1' in self.cluster.get(CALLER, "/v1/operator/autopilot/health"))
        present = {name: self.cluster.hosts[name].address for name in INSTANCES}
        wait_until(lambda: self.cluster.addresses(CALLER, "api") == present)


CHANGES = ("restart", "cut_off", "move", "replace")


def run(
    minutes: float,
    say: Callable[[str], None] = print,
    *,
    changes: Sequence[str] = CHANGES,
    nodes: Sequence[str] = (*SERVERS, *INSTANCES),
) -> Report:
    """Call for as long as asked, and at least until each change was made to each of these nodes once."""
    with host_cluster(servers=len(SERVERS), clients=1 + len(INSTANCES)) as cluster:
        one = Run(cluster, say)
        caller = one.begin()
        ends = time.monotonic() + 60 * minutes
        plan = [(change, name) for change in changes for name in nodes]
        for number, (change, name) in enumerate(itertools.cycle(plan)):
            if number >= len(plan) and time.monotonic() > ends:
                break
            one.change(change, name)
        caller.communicate()  # ends with its standard input
        return judged(one.log.read_text(), one.harms, one.changes)


def judged(log: str, harms: Sequence[Harm], changes: list[str]) -> Report:
    """Excuse one lost call for each instance that was taken away.

    The caller makes one call at a time, and only a call shows that a session is dead. That call may come late,
    because the load balancer can prefer the other instance for a while.
    """
    report = Report(changes=changes)
    unused = list(harms)
    for line in log.splitlines():
        began, took_ms, answer = line.split(" ", 2)
        report.calls += 1
        if not answer.startswith("!"):
            continue
        begin_s = float(began)
        end_s = begin_s + float(took_ms) / 1000
        harm = next((harm for harm in unused if begin_s < harm.ended and harm.began < end_s), None)
        if harm is None:
            report.lost.append(line)
        else:
            unused.remove(harm)
            report.excused.append(f"{line} {harm.name}")
    return report
