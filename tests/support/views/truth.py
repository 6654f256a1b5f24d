"""What a seed does to a cluster, and what each node can then know. It shares no code with Lictor."""

from __future__ import annotations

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
    """``action`` is ``intention``, or a subcommand of ``lictor cluster``."""

    action: str
    names: tuple[str, ...] = ()


@dataclass
class Truth:
    servers: list[str]
    clients: list[str]
    stopped: dict[str, str] = field(default_factory=dict)
    """``dead`` or ``paused``, by node."""
    closed: set[str] = field(default_factory=set)
    """The nodes whose RPC port is closed: they are dead, or were paused while they started."""
    isolated: tuple[str, ...] = ()
    intention: str = "none"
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
        if not self.isolated:
            steps += (Step("partition", tuple(rng.sample(self.nodes, count))) for count in (1, 2))
        if may_write and self.majority:
            steps += (Step("intention", (name,)) for name in rng.sample(list(INTENTIONS), 3))
        return rng.choice(steps)

    def apply(self, step: Step) -> None:
        match step.action:
            case "kill":
                self.stopped[step.names[0]] = "dead"
                self.closed.add(step.names[0])
            case "pause":
                self.stopped[step.names[0]] = "paused"
            case "start" | "resume":
                del self.stopped[step.names[0]]
                self.closed.discard(step.names[0])
            case "partition" | "heal":
                self.isolated = step.names
            case "intention":
                self.intention = step.names[0]
