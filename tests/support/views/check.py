"""Plays a seed, and compares every view with the truth after each round of steps."""

import json
import random
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from tests.support.views.truth import INTENTIONS, Step, Truth

ROUNDS = 2
DEADLINE_S = 30.0
NOT_ENFORCED = 7
UNVERIFIED = "the token cannot be checked now because no server responds"


class Output(NamedTuple):
    code: int
    stdout: str
    stderr: str

    @property
    def text(self) -> str:
        return self.stdout + self.stderr

    @property
    def rows(self) -> dict[str, list[str]]:
        return {line.split()[0]: line.split() for line in self.stdout.splitlines()[1:]}


class Cluster(ABC):
    """It has one instance each of ``web`` and ``api``, on `Truth.hosts`, and ``web`` is allowed to call."""

    truth: Truth
    instances: dict[str, str]

    @abstractmethod
    def run(self, node: str, command: str) -> Output: ...

    @abstractmethod
    def get(self, node: str, path: str) -> Any:
        """Return a route's response; None if a node without a leader says `UNVERIFIED`."""

    @abstractmethod
    def put(self, node: str, path: str, body: object) -> Any: ...

    @abstractmethod
    def inject(self, step: Step) -> None: ...

    @abstractmethod
    def resize(self, servers: int) -> list[str]:
        """Add servers, or remove the last ones, and return the names of all."""

    @abstractmethod
    def call(self) -> bool:
        """Return whether a call from ``web`` reaches ``api``."""

    @abstractmethod
    def require(self, *stages: Sequence[Callable[[], None]]) -> None:
        """Repeat each check until it raises no AssertionError, stage by stage. All share one deadline."""

    def check_processes(self) -> None:  # noqa: B027
        """Check ``lictor cluster status``, which needs real processes."""


def play(cluster: Cluster, seed: int, narrate: Callable[[str], None]) -> None:
    """The cluster has no faults before and after."""
    rng = random.Random(seed)
    truth = cluster.truth
    previous_outage = _last_outage(cluster, truth.servers[0])
    had_outage = False
    for _ in range(ROUNDS):
        for number in range(rng.randint(1, 3)):
            step = truth.draw(rng, may_write=not number)
            narrate(f"seed {seed}: {step.action}{' -host' if step.is_host else ''} {' '.join(step.names)}")
            _take(cluster, step, rng)
        views = [partial(view, cluster, node) for node in truth.running for view in VIEWS]
        cluster.require(*_settling(cluster), [*views, partial(calls, cluster), cluster.check_processes])
        if truth.is_mesh_current:
            truth.enforced = truth.intention
        had_outage |= not truth.majority
    for step in truth.repairs():
        _take(cluster, step, rng)
    recorded = [partial(outage_in_history, cluster, node, previous_outage) for node in truth.nodes if had_outage]
    cluster.require(*_settling(cluster), recorded)


def _last_outage(cluster: Cluster, node: str) -> int:
    entries = cluster.get(node, "history?object=raft/quorum&limit=1")["Entries"]
    return entries[0]["Index"] if entries else 0


def outage_in_history(cluster: Cluster, node: str, previous: int) -> None:
    assert _last_outage(cluster, node) > previous, cluster.run(node, "history -prefix raft/ -limit 3").text


def _settling(cluster: Cluster) -> list[list[Callable[[], None]]]:
    """Return the cheap checks, which come first so that the others are rarely repeated."""
    return [[partial(find_leader, cluster)], [partial(nodes_page, cluster, node) for node in cluster.truth.running]]


def _take(cluster: Cluster, step: Step, rng: random.Random) -> None:
    truth = cluster.truth
    if step.action == "intention":
        old, new = (INTENTIONS[name].flags.format(**cluster.instances) for name in (truth.intention, *step.names))
        commands = (old and f"delete {' '.join(old.split()[-2:])}", new and f"create {new}")
        for command in filter(None, commands):
            output = cluster.run(rng.choice(truth.majority), f"intentions {command}")
            assert output.code == 0 or (output.code == NOT_ENFORCED and truth.may_api_lag), output
    elif step.action == "resize":  # by two, because autopilot removes a dead server from an even number
        truth.servers = cluster.resize(3 if len(truth.servers) > 3 else 5)
    else:
        cluster.inject(step)
    truth.apply(step)


def find_leader(cluster: Cluster) -> None:
    """The test cannot choose the leader, so it asks each server of the majority for its own role."""
    truth = cluster.truth
    servers = [name for name in truth.majority if name in truth.servers]
    leaders = [name for name in servers if cluster.get(name, "agent/self")["Stats"]["consul"].get("leader") == "true"]
    assert len(leaders) == bool(servers), leaders
    truth.leader = "".join(leaders)


def _require_states(truth: Truth, observer: str, states: dict[str, str]) -> None:
    for node in truth.nodes:
        assert states.get(node, "unknown") in truth.states(observer, node), (node, states)
    assert set(truth.servers) <= states.keys(), states
    assert observer not in truth.majority or states.keys() <= set(truth.nodes), states


def _require_outage(truth: Truth, observer: str, text: str) -> None:
    """A node says that it may be cut off, unless it can see that too many servers are dead."""
    if UNVERIFIED in text:  # it reveals no names
        assert "this agent is cut off" in text, text
        return
    dead = [name for name in truth.servers if "failed" in truth.states(observer, name)]
    if 2 * len(dead) < len(truth.servers):
        assert f"{observer} is cut off" in text, text
    else:
        named = re.search(r"servers are down: ([\w, -]+)", text)
        assert named, text
        assert all(name in named[1] for name in dead if truth.are_linked(observer, name)), text


def _missing(truth: Truth) -> set[str]:
    return set(truth.nodes) - set(truth.majority)


def nodes_page(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    body = cluster.get(node, "mesh/nodes")
    if body is None:
        return
    _require_states(truth, node, {row["Node"]: row["State"] for row in body["Nodes"]})
    leaders = [row["Node"] for row in body["Nodes"] if row["Leader"]]
    if node in truth.majority:
        if leaders != [truth.leader]:
            find_leader(cluster)  # the election may have come after the first look
        assert (leaders, body["Outage"]) == ([truth.leader], ""), body
    else:
        assert not leaders, body
        _require_outage(truth, node, body["Outage"])


def cluster_page(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    if node not in truth.majority:
        if body := cluster.get(node, "mesh/status"):
            _require_outage(truth, node, body["Outage"])
        return
    state = cluster.get(node, "operator/autopilot/state")
    leader = state["Servers"][state["Leader"]]
    assert leader["Name"] == truth.leader, state
    for row in state["Servers"].values():
        assert row["NodeStatus"] in truth.states(node, row["Name"]), row
        assert row["Healthy"] == (row["Name"] in truth.majority), row
        assert bool(row["LastTerm"]) == bool(row["LastIndex"]), row
    entries = cluster.get(node, "history?object=raft/leader&limit=1&stale")["Entries"]
    assert entries, "its history has no election"
    (entry,) = entries
    assert entry["Changes"][0]["Detail"].startswith(f"{truth.leader} leads in term {leader['LastTerm']}"), entry


def members(cluster: Cluster, node: str) -> None:
    output = cluster.run(node, "members")
    if output.stdout or cluster.get(node, "mesh/nodes") is not None:
        _require_states(cluster.truth, node, {name: row[2] for name, row in output.rows.items()})
    if node not in cluster.truth.majority:
        _require_outage(cluster.truth, node, output.stderr)


def status(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    if node not in truth.majority:
        output = cluster.run(node, "status -wait 2s")
        assert output.code, output
        _require_outage(truth, node, output.text)
        return
    output = cluster.run(node, "status -json")
    assert output.code == 0, output
    body = json.loads(output.stdout)
    if "Error" in body:  # not an AssertionError, which would be retried
        raise RuntimeError(f"status on {node} has a leader, and gives no diagnosis: {body['Error']}")
    down = {row["Node"] for row in body["Troubles"] if row["Code"] in ("server-down", "agent-down")}
    assert down == _missing(truth), body["Troubles"]
    if truth.hosts["api"] not in truth.failed_hosts:
        assert not re.search("Unreachable as a result|nobody can call", output.stdout), body["Troubles"]
    own = cluster.get(truth.leader, "agent/self")["Member"]
    assert body["Leader"] == f"{own['Addr']}:{own['Port']}", body["Leader"]


def check(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    output = cluster.run(node, "check -wait 3s")
    if node not in truth.majority:
        assert output.code, output
        assert not re.search("all alive| leads |no sidecars", output.text), output
        _require_outage(truth, node, output.text)
        return
    missing = re.search(r"agents are missing: (.*)|all alive", output.stdout)
    assert missing, output
    assert {name for name in truth.nodes if name in missing[0]} == _missing(truth), output
    assert set(re.findall(r"(\S+) leads ", output.stdout)) <= {truth.leader}, output


def list_peers(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    output = cluster.run(node, "operator raft list-peers -wait 2s")
    if node not in truth.majority:
        assert output.code, output
        _require_outage(truth, node, output.text)
        return
    assert [name for name, row in output.rows.items() if "leader" in row] == [truth.leader], output
    assert sorted(name for name, row in output.rows.items() if "true" in row) == sorted(truth.servers), output
    failed = set(re.findall(r"the status of (\S+) is failed", output.stderr))
    assert failed == _missing(truth) - set(truth.clients), output


def intentions_check(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    output = cluster.run(node, "intentions check -wait 2s web api")
    if node in truth.majority:
        assert output.stdout.strip() == INTENTIONS[truth.intention].verdict, output
    else:
        assert not output.stdout, output
        _require_outage(truth, node, output.stderr)


def history(cluster: Cluster, node: str) -> None:
    if node not in cluster.truth.majority:
        _require_outage(cluster.truth, node, cluster.run(node, "history -wait 1s").stderr)


def matrix(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    if node in truth.majority:
        (row,) = cluster.put(node, "mesh/verdicts", {"Pairs": [["web", "api"]]})
        assert row["Verdict"] == INTENTIONS[truth.intention].cell, row


def why(cluster: Cluster, node: str) -> None:
    truth = cluster.truth
    output = cluster.run(node, "why -json -wait 5s web api")
    if node not in truth.majority:
        _require_outage(truth, node, output.text)
        return
    assert output.stdout, output
    body = json.loads(output.stdout)
    cause = body["Cause"]
    is_denied = INTENTIONS[truth.intention].verdict == "Denied"
    if body["Code"] == "proxy-behind":
        assert is_denied, output
        assert truth.may_api_lag, output
    elif not truth.is_mesh_current:
        assert cause == "agent" or (is_denied and cause == "denied"), output
    elif is_denied:
        assert cause == "denied", output
    else:
        assert output.code == 0, output


def health(cluster: Cluster, node: str) -> None:
    """The command and the Services page give one answer about an instance."""
    truth = cluster.truth
    if node not in truth.majority:
        return
    is_healthy = truth.hosts["api"] in truth.majority
    output = cluster.run(node, "health api")
    assert ("passing" in output.rows.get(cluster.instances["api"], ())) == is_healthy, output
    (row,) = (row for row in cluster.get(node, "internal/ui/services") if row["Name"] == "api")
    assert (row["ChecksCritical"] + row["Unreachable"] == 0) == is_healthy, row


def calls(cluster: Cluster) -> None:
    truth = cluster.truth
    if truth.calls_succeed is not None and truth.hosts["web"] not in truth.failed_hosts:
        assert cluster.call() == truth.calls_succeed


VIEWS = (health, cluster_page, members, status, check, list_peers, intentions_check, matrix, why, history)
