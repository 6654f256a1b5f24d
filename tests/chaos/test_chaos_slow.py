"""Slow disks and links as users inject them: the cluster keeps working, and `status` names the cause."""

import asyncio
import json
import time
from pathlib import Path

import pytest

from cli.local.chaos import report
from cli.local.chaos.runner import Options, run
from cli.local.chaos.topology import Topology
from pytest_lictor import Mesh, MeshError, Node
from tests.chaos.support_chaos import server_processes
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def findings(node: Node) -> set[tuple[str, str]]:
    status = json.loads(node.run("status -json", check=False).stdout)
    assert "raft recover" not in json.dumps(status)
    return {(item["Code"], item.get("Node", "")) for item in status["Troubles"]}


def writes(node: Node, size: int = 1) -> bool:
    return node.api.request("PUT", "/v1/kv/key", b"x" * size, timeout=60).status == 200


def test_a_cluster_with_slow_disks_replaces_its_leader(mesh: Mesh) -> None:
    (client,) = mesh.clients
    for server in mesh.servers:
        server.slow_disk(0.8)
    with mesh.leader.kill():
        wait_until(lambda: writes(client), what="a write")
    began_at = time.monotonic()
    assert writes(client)
    assert time.monotonic() - began_at > 0.8
    slow_disks = {("server-disk-slow", server.name) for server in mesh.servers}  # also the one that was restarted
    wait_until(lambda: writes(client) and findings(client) >= slow_disks, what="the slow disks in status")
    mesh.heal()
    wait_until(lambda: writes(client) and not findings(client) & slow_disks, what="fast disks in status")


def test_status_does_not_advise_recovery_while_an_election_waits_for_disks(mesh: Mesh) -> None:
    (client,) = mesh.clients
    leader, followers = mesh.leader, mesh.followers
    hung_disks = [server.slow_disk(3600) for server in followers]
    leader.kill()
    wait_until(
        lambda: {code for code, _ in findings(followers[0])} >= {"quorum-lost", "server-disk-slow"}, what="the causes"
    )
    assert "do not recover the cluster" in followers[0].run("status -json", check=False).stdout
    for fault in hung_disks:
        fault.undo()
    wait_until(lambda: writes(client), what="a write")


def test_status_names_a_slow_link_and_the_server_that_falls_behind(mesh: Mesh) -> None:
    leader, follower = mesh.leader, mesh.followers[0]
    expected = {("server-link-slow", follower.name), ("server-behind", follower.name)}
    with follower.slow_link(bandwidth="1mbit"):
        for _ in range(30):
            assert writes(leader, 400_000)
        wait_until(lambda: findings(leader) >= expected, what="the slow link in status")
    wait_until(lambda: not findings(leader) & expected, what="a fast link in status")
    with pytest.raises(MeshError, match="is not a server"):
        mesh.clients[0].slow_disk(1)


def test_client_history_on_slow_disks_and_links_is_linearizable(tmp_path: Path) -> None:
    options = Options(1, 30.0, faults=("slow-disk", "slow-link", "kill", "pause"))
    with server_processes(tmp_path, servers=3) as cluster:
        result = asyncio.run(run(Topology(cluster.layout), options, print))
    assert result.passed, report.lines(result)
    assert {"slow-disk", "slow-link"} & {fault.kind for fault in result.history.faults}
    assert result.acknowledged
    assert any(line.endswith("s without a write") for line in report.lines(result))
