"""``lictor cluster up`` resizes a cluster, and no command uses another cluster or an old file in silence."""

import json
import re
import shutil
import signal
import subprocess

import psutil
import pytest

from cli.local.cluster.layout import Plan
from node.host.installation import LICTOR
from tests.support.nodes.project import project_in
from tests.support.ports import cluster_offset
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def project(tmp_path):
    with project_in(tmp_path / "project") as project:
        yield project


def voters(project):
    rows = json.loads(project.run("operator raft list-peers -json -http-addr server-1").stdout)["Servers"]
    return sorted(row["Node"] for row in rows if row["Voter"])


def members(project):
    return [line.split()[0] for line in project.run("members -http-addr server-1").stdout.splitlines()[1:]]


def await_remedy(project, command):
    wait_until(
        lambda: re.search(
            f"To fix it: .*: {command}$", project.run("status -http-addr server-1", code=None).stdout, re.M
        )
    )


def test_flags_resize_a_cluster_and_keep_its_data(project):
    project.run(f"cluster up -servers 1 -clients 1 -port-offset {cluster_offset(3, 1)}")
    project.run("kv put -http-addr client-1 color blue")
    assert "Added server-3: Raft has 3 voters" in project.run("cluster up -servers 3").stderr
    assert list(project.status()) == ["server-1", "server-2", "server-3", "client-1"]

    assert re.search(r"server-[23] leads in term \d+, elected after", project.on_terminal("cluster pause leader"))
    project.run("cluster resume leader")
    project.run("cluster partition server-3")
    assert re.search("server-3 .* running, cut off", project.on_terminal("cluster status"))
    assert [name for name, row in project.status().items() if row["cut_off"]] == ["server-3"]
    project.run("cluster heal")

    project.run("cluster kill follower follower")
    before = (project.directory / "lictor-data/cluster.toml").read_text()
    assert "1. lictor cluster start server-" in project.run("cluster up -servers 1", code=1).stderr
    assert (project.directory / "lictor-data/cluster.toml").read_text() == before
    read = "kv get -http-addr client-1 -wait 1s color"
    wait_until(lambda: project.run(read, code=None).returncode)  # the leader serves reads until its lease ends
    failed = project.run(read, code=4).stderr
    assert "add -stale" in failed
    assert "election" not in failed
    project.run("cluster start follower follower")

    project.run("cluster pause server-2 server-3")
    await_remedy(project, "lictor cluster status")
    assert "lictor cluster resume server-2 server-3" in project.run("cluster", "status").stderr
    project.run("cluster kill server-2 server-3")
    await_remedy(project, "lictor cluster up")
    project.run("cluster", "up")

    project.run("cluster up -servers 1 -clients 0")
    assert voters(project) == members(project) == ["server-1"]
    assert all(any((project.directory / "lictor-data/data" / name).iterdir()) for name in ("server-3", "client-1"))
    project.run("cluster down")
    project.run("cluster up -servers 2")
    assert voters(project) == ["server-1", "server-2"]
    assert project.run("kv get -http-addr server-2 color").stdout == "blue\n"


def test_a_server_that_is_deleted_from_the_file_stays_until_that_is_applied(project):
    offset = cluster_offset(3, 2)
    file = project.directory / "cluster.toml"

    def write(servers, clients):
        text = Plan(servers, clients, offset).toml().partition("\n")[2]
        file.write_text(text + "[services.web]\nreplicas = 2\n")

    write(3, 2)
    project.run("cluster up -config cluster.toml")
    file.write_text(file.read_text().replace("server-3", "other"))
    assert "both add and remove servers" in project.run("cluster up -config cluster.toml", code=1).stderr

    write(1, 1)
    project.run("cluster down")
    assert "To apply it: lictor cluster up -config cluster.toml" in project.run("cluster up").stderr
    assert {row["state"] for row in project.status().values()} == {"running"}
    assert voters(project) == ["server-1", "server-2", "server-3"]

    assert "differs" not in project.run("cluster up -config cluster.toml").stderr
    assert voters(project) == ["server-1"]
    assert members(project) == ["client-1", "server-1"]
    assert {row["node"] for row in project.status().values() if row["role"] == "service"} == {"client-1"}


def test_a_node_with_the_users_services_stays_until_the_advised_steps_are_taken(project):
    project.run(f"cluster up -servers 1 -clients 2 -port-offset {cluster_offset(1, 2)}")
    project.run("services register -http-addr client-2 -name idle")
    project.run("services register -http-addr client-2 -name api")
    file = project.directory / "lictor-data/cluster.toml"
    before = file.read_text()
    connect = [*LICTOR, "connect", "-http-addr", "client-2", "-service-id", "api"]
    with subprocess.Popen(connect, cwd=project.directory, stderr=subprocess.DEVNULL) as sidecar:
        try:
            wait_until(lambda: "api-sidecar-proxy" in project.run("catalog services -http-addr client-2").stdout)
            refusal = project.run("cluster up -clients 1", code=1).stderr
        finally:
            sidecar.terminate()
    assert f"client-2 has api, api-sidecar-proxy (pid {sidecar.pid}), idle" in refusal
    assert f"kill {sidecar.pid}\n" in refusal
    assert file.read_text() == before
    assert members(project) == ["client-1", "client-2", "server-1"]

    assert "client-2 has api, idle" in project.run("cluster up -clients 1", code=1).stderr
    for command in re.findall("lictor (services deregister .*)", refusal):
        project.run(command)
    assert "unknown" not in project.run("cluster up -clients 1").stderr

    project.run("services register -http-addr client-1 -name idle")
    project.run("cluster kill client-1")
    assert "The processes of client-1 are unknown" in project.run("cluster up -clients 0").stderr
    assert members(project) == ["server-1"]


def test_a_cluster_shrinks_although_its_servers_have_not_saved_their_members_yet(project):
    project.run(f"cluster up -servers 2 -clients 0 -port-offset {cluster_offset(2, 0)}")
    for number in (1, 2):
        saved = project.directory / f"lictor-data/tls/server-{number}-members.json"
        wait_until(saved.exists)
        saved.unlink()
    assert "Removed server-2: Raft has 1 voter" in project.run("cluster up -servers 1").stderr
    project.run("kv put -http-addr server-1 color blue")


def test_servers_without_data_start_together_with_new_ones(project):
    offset = cluster_offset(3, 0)
    file = project.directory / "cluster.toml"
    file.write_text(Plan(1, 0, offset).toml().partition("\n")[2])
    project.run("cluster up -config cluster.toml")
    project.run("cluster down")
    (data,) = (path for path in project.directory.rglob("server-1") if path.is_dir())
    shutil.rmtree(data)
    file.write_text(Plan(3, 0, offset).toml().partition("\n")[2])
    project.run("cluster up -config cluster.toml")
    assert voters(project) == ["server-1", "server-2", "server-3"]


def test_a_server_that_has_left_is_forgotten(project):
    offset = cluster_offset(2, 0)
    project.run(f"cluster up -servers 2 -clients 0 -port-offset {offset}")
    pid = project.status()["server-2"]["pid"]
    project.run("leave -http-addr server-2")
    project.run("cluster stop server-2")
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    (project.directory / "lictor-data/cluster.toml").write_text(Plan(1, 0, offset).toml())
    assert "already running: server-1." in project.run("cluster up").stdout


def test_another_cluster_is_named_and_a_deleted_one_is_stopped(project, tmp_path):
    up = f"cluster up -servers 1 -clients 0 -port-offset {cluster_offset(1, 0)}"
    project.run(up)
    assert not project.run("kv put -http-addr server-1 color blue").stderr
    project.run("cluster down")
    with project_in(tmp_path / "other") as other:
        other.run(up)
        owner = f"server-1 of the cluster in {other.directory / 'lictor-data'}"
        assert owner in project.run("kv put -http-addr server-1 color red").stderr
        assert owner in project.run("cluster up", code=1).stderr

        shutil.rmtree(other.directory / "lictor-data")
        assert "was deleted, but its cluster still runs: server-1" in other.run("cluster status", code=1).stderr
        assert "Stop it: lictor cluster down" in other.run(up, code=1).stderr
        other.run("cluster down")
    project.run("cluster up")


def test_an_interrupted_start_says_what_still_runs(project):
    command = [*LICTOR, *f"cluster up -servers 1 -clients 1 -port-offset {cluster_offset(1, 1)}".split()]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=project.directory, **options) as up:
        assert up.stdout.readline().startswith("Starting")
        up.send_signal(signal.SIGINT)
        assert "Still running: server-1, client-1" in up.stderr.read()
    assert up.returncode == 130
