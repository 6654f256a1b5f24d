"""What holds at the instant at which a local command or a fault returns. No test waits after that."""

import os
import signal
from contextlib import closing

import pytest

from cli.api.client import Api
from cli.local.cluster import supervisor
from cli.local.cluster.layout import Layout
from pytest_lictor import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def api_of(node):
    return Api(str(node.api), wait_s=0.0)


def voters(node):
    return {row["Node"] for row in api_of(node).raft.configuration().fetch()["Servers"] if row["Voter"]}


def await_failed(mesh, node):
    leader = api_of(mesh.leader)
    wait_until(lambda: node.name in {check["Node"] for check in leader.health.checks("critical").fetch()})


def leave(mesh, stabilization):
    """Let a follower leave, so that it returns without a vote for this long."""
    leader = mesh.leader
    follower = mesh.followers[0]
    leader.run(f"operator autopilot set-config -server-stabilization-time {stabilization}")
    follower.run("leave")
    wait_until(lambda: not follower.is_running)
    assert follower.name not in voters(leader)
    return leader, follower


def test_a_new_cluster_is_complete(tmp_path):
    with Mesh(tmp_path, servers=3, clients=0) as mesh:
        for server in mesh.servers:
            api = api_of(server)
            assert api.raft.health().fetch()["FailureTolerance"] == 1
            assert len(api.get("/v1/health/service/consul?passing").json()) == 3
            assert api.get("/v1/connect/ca/roots").json()["Roots"]
            assert api.sessions.create({})["ID"]
        mesh.run("tls ca rotate")


@pytest.mark.parametrize("fault", ["partition", "pause", "kill"])
@pytest.mark.mesh(servers=1, clients=1)
def test_a_node_is_alive_when_its_fault_has_ended(mesh, fault):
    (client,) = mesh.clients
    with getattr(client, fault)():
        await_failed(mesh, client)
        mesh.wait()  # it ignores a node that is down or cut off
    assert api_of(client).sessions.create({})["ID"]


STANDBY = """
import os, signal, socket
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with open("pid", "w") as file:
    file.write(str(os.getpid()))
with socket.create_server(("127.0.0.1", int(os.environ["PORT"]))):
    signal.sigwait([signal.SIGUSR1])
signal.pause()
"""


@pytest.mark.mesh(servers=1, clients=0)
def test_the_end_of_a_slow_fault_does_not_wait_for_an_app_that_has_closed_its_port(mesh, tmp_path):
    (tmp_path / "standby.py").write_text(STANDBY)
    mesh.service("web", upstreams=[mesh.service("api", "python standby.py", cwd=tmp_path)])
    with mesh.leader.slow_disk(0.01):
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGUSR1)
        wait_until(lambda: "api-1 is not healthy" in mesh.run("cluster wait -timeout 100ms", check=False).stderr)
    mesh.leader.slow_disk(0.01)
    mesh.heal()


def test_a_wait_without_sidecars_needs_no_valid_token(tmp_path):
    config = tmp_path / "cluster.toml"
    config.write_text("[cluster]\nacl_enabled = true\n")
    (tmp_path / "mesh").mkdir()
    with closing(Mesh(tmp_path / "mesh", config, servers=1, clients=0)) as mesh:
        assert mesh.run("kv get color -token unknown", check=False).returncode != 0
        mesh.run("cluster wait -token unknown")


@pytest.mark.mesh(servers=3, clients=0)
def test_a_returning_server_votes_when_its_start_returns(mesh):
    leader, follower = leave(mesh, "3s")
    assert f"{follower} is ready" in mesh.run(f"cluster start {follower}").stdout
    assert follower.name in voters(leader)
    leader.kill()
    follower.run("kv put color blue")


@pytest.mark.mesh(servers=3, clients=0)
def test_a_deliberate_non_voter_holds_up_no_command_for_long(mesh, monkeypatch, capsys):
    leader, follower = leave(mesh, "10m")
    monkeypatch.setattr(supervisor, "READY_GRACE_S", 1.0)
    mesh.run(f"cluster start -no-wait {follower}")
    cluster = supervisor.Supervisor(Layout(mesh.directory).discovered())
    wait_until(lambda: cluster.pending_step(follower.name), equals="it is not a voter yet")
    lines = []
    cluster.wait_ready([follower.name], lines.append)
    assert lines[0].startswith(f"{follower} has started")
    assert f"{follower} is not ready yet: it is not a voter yet" in capsys.readouterr().err
    mesh.wait()
    assert follower.name not in voters(leader)


@pytest.mark.mesh(servers=3, clients=1)
def test_beside_a_partition_only_a_connected_node_has_to_be_ready(mesh):
    (client,) = mesh.clients
    follower = mesh.followers[0]
    follower.partition()
    client.kill()
    follower.kill()
    await_failed(mesh, client)
    output = mesh.run(f"cluster start {follower} {client}").stdout
    assert api_of(client).sessions.create({})["ID"]
    assert f"{client} is ready" in output
    assert f"{follower} has started (" in output


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.mesh(servers=3, clients=0)
def test_a_teardown_waits_for_no_successor_of_a_killed_leader(mesh, has_new_leader):
    old = mesh.leader
    old.kill()
    if has_new_leader:
        assert mesh.leader is not old
    mesh.close()
    for server in mesh.servers:
        assert "no server took over" not in server.logs()
