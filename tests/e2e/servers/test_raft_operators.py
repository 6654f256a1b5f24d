"""Operator actions on a real cluster: adding and removing servers, leadership transfer and dead server cleanup."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.processes import DEAD
from cli.local.cluster.supervisor import Supervisor
from node.waiting import polls
from tests.support.nodes.supervised import supervised
from tests.support.ports import cluster_offset
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

LIVENESS = '\n[liveness]\nheartbeat = "200ms"\nnode_ttl = "3s"\nremove_server_after = "4s"\n'


@contextmanager
def five(directory: Path) -> Iterator[Supervisor]:
    """A file that names five servers, of which three found the cluster and run."""
    layout = Layout(directory / "cluster")
    write_plan(layout, Plan(5, 0, cluster_offset(5, 0)))
    text = layout.config.read_text()
    for late in ("server-4", "server-5"):
        text = text.replace(f"[nodes.{late}]", f"[nodes.{late}]\njoin = true")
    layout.config.write_text(text + LIVENESS)
    supervisor = Supervisor(layout)
    with supervised(supervisor, supervisor.names[:3]):
        yield supervisor


def lictor(supervisor: Supervisor, at: str, *words: str) -> str:
    command = [sys.executable, "-m", "cli", *words, "-http-addr", supervisor.http_addr(at)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def voters(supervisor: Supervisor, at: str) -> dict[str, bool]:
    rows = Api(supervisor.http_addr(at)).get("/v1/operator/raft/configuration").json()["Servers"]
    return {row["Node"]: row["Voter"] for row in rows}


def test_servers_are_added_removed_moved_and_cleaned_up_in_a_running_cluster(tmp_path: Path) -> None:
    with five(tmp_path) as supervisor:
        leader = supervisor.leader()
        other, third = [name for name in supervisor.names[:3] if name != leader]
        api = Api(supervisor.http_addr(other))
        for number in range(50):
            api.put(f"/v1/kv/k/{number}", b"x")

        # Else autopilot would remove a server that takes 7 s to start, or a dead one before the operator does.
        assert "CleanupDeadServers = true" in lictor(supervisor, other, "operator", "autopilot", "get-config")
        lictor(supervisor, other, "operator", "autopilot", "set-config", "-cleanup-dead-servers=false")

        # Added before it runs: no vote until it has caught up, and the others need no quorum with it.
        address = supervisor.config.node("server-4").rpc_endpoint
        words = ["operator", "raft", "add-peer", "-id", "server-4", "-address", address]
        words += ["-http-addr", supervisor.http_addr(other)]
        with subprocess.Popen([sys.executable, "-m", "cli", *words], stdout=subprocess.PIPE, text=True) as adding:
            wait_until(lambda: voters(supervisor, third).get("server-4") is False)
            api.put("/v1/kv/k/50", b"x")
            supervisor.start(["server-4"])
            said, _ = adding.communicate(timeout=60)
        assert adding.returncode == 0
        assert "it is a voter" in said
        assert voters(supervisor, third)["server-4"] is True

        # What is no address, or another server's, would be in the log for good: refused, and nothing stops.
        for wrong, why in (("somewhere", "host:port"), (address, "is the address of server-4")):
            with pytest.raises(UserFacingError, match=why):
                api.put("/v1/operator/raft/peer", None, {"id": "server-9", "address": wrong})
        assert "server-9" not in voters(supervisor, third)

        lictor(supervisor, other, "operator", "autopilot", "set-config", "-server-stabilization-time=1h")
        supervisor.start(["server-5"])  # this one asks by itself

        def has_caught_up() -> bool:
            servers = api.get("/v1/operator/autopilot/state").json()["Servers"].values()
            return any(row["Name"] == "server-5" and row["Healthy"] for row in servers)

        wait_until(has_caught_up)
        assert not any(voters(supervisor, other)["server-5"] for _ in polls(0.5)), "it must be stable for an hour"
        with pytest.raises(AssertionError, match="Not voting yet: server-5"):
            lictor(supervisor, other, "operator", "autopilot", "health")
        problems = api.get("/v1/mesh/status", {"fresh": ""}).json()["Troubles"]
        assert [problem["Node"] for problem in problems if problem["Cause"] == "non-voter"] == ["server-5"]
        lictor(supervisor, other, "operator", "autopilot", "set-config", "-server-stabilization-time=200ms")
        wait_until(lambda: voters(supervisor, other).get("server-5") is True)
        supervisor.wait_ready(["server-5"], print)  # it votes before it serves its API
        assert lictor(supervisor, "server-5", "operator", "raft", "list-peers").count("true") == 5
        late = Api(supervisor.http_addr("server-5"))
        assert len(late.get("/v1/kv/k/", {"keys": "", "stale": ""}).json()) == 51

        node_ids = {row["Node"]: row["ID"] for row in late.get("/v1/catalog/nodes").json()}
        for path, name in (("raft/configuration", "Node"), ("autopilot/health", "Name")):
            servers = late.get(f"/v1/operator/{path}", accepted=(429,)).json()["Servers"]
            assert {row[name]: row["ID"] for row in servers}[third] == node_ids[third]
        lictor(supervisor, "server-4", "operator", "raft", "transfer-leader", "-id", node_ids[third])
        wait_until(lambda: supervisor.leader() == third)
        supervisor.stop(["server-5"])
        lictor(supervisor, other, "operator", "raft", "remove-peer", "-id", "server-5")
        assert sorted(voters(supervisor, other)) == supervisor.names[:4]

        # Autopilot: what is set is replicated, what is shown is what is done.
        found = json.loads(lictor(supervisor, third, "operator", "autopilot", "get-config", "-json"))
        assert (found["CleanupDeadServers"], found["MinQuorum"], found["RemoveServerAfter"]) == (False, 3, "4s")
        supervisor.kill("server-4")

        def report() -> dict[str, Any]:
            answer: dict[str, Any] = api.get("/v1/operator/autopilot/state").json()
            return answer

        def named(name: str) -> Any:
            """Return a server's row; the report has them by their nodes' ids."""
            return next(row for row in report()["Servers"].values() if row["Name"] == name)

        wait_until(lambda: named("server-4")["NodeStatus"] == "failed")
        assert (report()["Healthy"], report()["FailureTolerance"]) == (False, 0)
        assert report()["Leader"] == named(third)["ID"]
        assert "failed" in lictor(supervisor, other, "operator", "autopilot", "state")
        assert len(voters(supervisor, other)) == 4
        lictor(supervisor, leader, "operator", "autopilot", "set-config", "-cleanup-dead-servers=true")
        wait_until(lambda: len(voters(supervisor, other)) == 3, explain=lambda: "the dead one leaves by itself")
        wait_until(lambda: report()["Healthy"])
        assert report()["FailureTolerance"] == 1

        stale = {**found, "MinQuorum": 5}
        assert (
            api.put("/v1/operator/autopilot/configuration", stale, {"cas": str(found["ModifyIndex"])}).json() is False
        )
        with pytest.raises(UserFacingError, match="RemoveServerAfter can only be '4s'"):
            api.put("/v1/operator/autopilot/configuration", {**stale, "RemoveServerAfter": "10s"})
        assert len(api.get("/v1/kv/k/", {"keys": ""}).json()) == 51


def test_servers_that_leave_are_not_members_until_restarted(tmp_path: Path) -> None:
    def leave(name: str) -> str:
        command = [sys.executable, "-m", "cli", "leave", "-http-addr", supervisor.http_addr(name)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True, cwd=tmp_path)
        wait_until(lambda: supervisor.state(name) == DEAD)
        return done.stderr

    def nodes() -> set[str]:
        return {row["Node"] for row in api.get("/v1/catalog/nodes").json()}

    with five(tmp_path) as supervisor:
        leader = supervisor.leader()
        other, last = [name for name in supervisor.names[:3] if name != leader]
        api = Api(supervisor.http_addr(last))
        for name, left in ((leader, {other, last}), (other, {last})):
            assert leave(name) == ""
            assert set(voters(supervisor, last)) == left
            assert nodes() == left
        api.put("/v1/kv/alone", b"x")

        supervisor.start([leader])
        supervisor.wait_ready([leader], print)
        wait_until(lambda: voters(supervisor, last) == {leader: True, last: True})
        wait_until(lambda: nodes() == {leader, last})
        supervisor.kill(leader)
        assert "remains a Raft peer" in leave(last), "without a quorum it ends all the same"
