"""What a seed does to a cluster, and what each node can then know. It shares no code with Lictor."""

import random
from dataclasses import dataclass, field
from typing import NamedTuple


class Intention(NamedTuple):
    flags: str
    """For ``intentions create``."""
    verdict: str
    """What ``intentions check web api`` prints."""
    cell: str
    """What the route behind the matrix returns."""


INTENTIONS = {
    "allow": Intention("-allow web api", "Allowed", "allowed"),
    "deny": Intention("-deny web api", "Denied", "denied"),
    "http": Intention("-verb http web api", "Allowed for all HTTP requests", "all-http"),
    "get": Intention("-verb GET web api", "Allowed for some HTTP requests", "some-requests"),
    "instance": Intention("-allow {web} {api}", "Allowed for some instances", "some-instances"),
    "none": Intention("", "Denied", "denied"),
}
"""In each case, an intention from ``*`` denies the other calls to ``api``."""


class Step(NamedTuple):
    """``action`` is ``intention``, ``resize``, or a subcommand of ``lictor cluster``."""

    action: str
    names: tuple[str, ...] = ()
    is_host: bool = False
    """Whether it hits the sidecars and apps too."""


@dataclass
class Truth:
    servers: list[str]
    clients: list[str]
    stopped: dict[str, str] = field(default_factory=dict)
    """``dead`` or ``paused``, by node."""
    closed: set[str] = field(default_factory=set)
    """The nodes whose RPC port is closed: they are dead, or were paused while they started."""
    failed_hosts: set[str] = field(default_factory=set)
    """The stopped nodes whose sidecars and apps are stopped too."""
    isolated: tuple[str, ...] = ()
    isolates_hosts: bool = False
    can_isolate_agents: bool = True
    """Whether a partition can spare the calls."""
    intention: str = "allow"
    enforced: str = ""
    """The intention that the sidecars are known to have, even while they cannot reach the servers."""
    leader: str = ""
    """As of the last check."""

    @property
    def nodes(self) -> list[str]:
        return self.servers + self.clients

    @property
    def running(self) -> list[str]:
        return [name for name in self.nodes if name not in self.stopped]

    @property
    def majority(self) -> list[str]:
        """The running nodes that reach a quorum."""
        return [name for name in self.running if 2 * len(self.servers_of(name)) > len(self.servers)]

    @property
    def hosts(self) -> dict[str, str]:
        """The node of each service's only instance."""
        return {"api": self.clients[0], "web": self.clients[-1]}

    @property
    def is_mesh_current(self) -> bool:
        return set(self.hosts.values()) <= set(self.majority)

    @property
    def may_api_lag(self) -> bool:
        """Whether the sidecar of ``api`` may be running, although no new intention can reach it."""
        node = self.hosts["api"]
        is_dead = node in self.failed_hosts and self.stopped[node] == "dead"
        return node not in self.majority and not is_dead

    @property
    def calls_succeed(self) -> bool | None:
        """Whether ``web`` reaches ``api``; None if it may be either."""
        is_cut = self.isolates_hosts and not self.are_linked(*self.hosts.values())
        if is_cut or self.failed_hosts & set(self.hosts.values()):
            return False
        intention = self.intention if self.is_mesh_current else self.enforced
        return {"allow": True, "deny": False, "none": False}.get(intention)

    def are_linked(self, one: str, other: str) -> bool:
        return (one in self.isolated) == (other in self.isolated)

    def servers_of(self, observer: str) -> list[str]:
        return [name for name in self.servers if name in self.running and self.are_linked(observer, name)]

    def states(self, observer: str, node: str) -> set[str]:
        """Return what an observer may say about a node."""
        if observer in self.majority:
            return {"alive" if node in self.majority else "failed"}
        if node == observer or node in self.servers_of(observer):
            return {"alive"}
        if node in self.servers and node in self.closed:
            return {"failed"} if self.are_linked(observer, node) else {"failed", "unknown"}
        return {"unknown"}

    def repairs(self) -> list[Step]:
        steps = [Step("start" if state == "dead" else "resume", (name,)) for name, state in self.stopped.items()]
        return [*steps, Step("heal")] if self.isolated else steps

    def draw(self, rng: random.Random, *, may_write: bool) -> Step:
        steps = self.repairs()
        if len(self.running) > 1:
            targets = self.running + [name for name in self.running if name == self.leader]
            steps += (Step(action, (rng.choice(targets),)) for action in ("kill", "kill", "pause", "restart"))
            hosts = [name for name in self.hosts.values() if name in self.running] or targets
            steps += (Step(action, (rng.choice(hosts),), is_host=True) for action in ("kill", "pause"))
        if not self.isolated:
            is_host = rng.random() < 0.5 or not self.can_isolate_agents
            steps += (Step("partition", tuple(rng.sample(self.nodes, count)), is_host) for count in (1, 2))
        if may_write and not self.repairs():
            steps += [Step("resize")] * 2
        if may_write and self.majority:
            steps += (Step("intention", (name,)) for name in rng.sample(list(INTENTIONS), 3))
        return rng.choice(steps)

    def apply(self, step: Step) -> None:
        if step.is_host and step.action != "partition":
            self.failed_hosts.add(step.names[0])
        if step.action == "intention" or (step.is_host and step.action == "kill"):
            self.enforced = ""
        match step.action:
            case "kill":
                self.stopped[step.names[0]] = "dead"
                self.closed.add(step.names[0])
            case "pause":
                self.stopped[step.names[0]] = "paused"
            case "start" | "resume":
                del self.stopped[step.names[0]]
                self.closed.discard(step.names[0])
                self.failed_hosts.discard(step.names[0])
            case "partition" | "heal":
                self.isolated = step.names
                self.isolates_hosts = step.is_host
            case "intention":
                self.intention = step.names[0]
