"""``lictor cluster`` controls nodes however they were started, and a failover can be watched and read about."""

import json
import os
import pty
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from cli.local.cluster.layout import Plan
from node.host.installation import LICTOR
from tests.support.nodes.processes import ROOT, running
from tests.support.ports import cluster_offset
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def lictor(line, code=0):
    done = subprocess.run([*LICTOR, *line.split()], capture_output=True, text=True, check=False)
    assert code in (None, done.returncode), done.stdout + done.stderr
    return done.stdout + done.stderr


def on_terminal(line):
    master, terminal = pty.openpty()
    with os.fdopen(master, "rb", buffering=0) as screen, os.fdopen(terminal, "wb") as output:
        subprocess.run([*LICTOR, *line.split()], stdout=output, check=True)
        return screen.read(4096).decode()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    lictor("cluster down", None)


@contextmanager
def agents(servers, file="cluster.toml", data_dir="lictor-data"):
    plan = Plan(servers, 0, cluster_offset(servers, 0))
    text = plan.toml().partition("\n")[2].replace('"data"', f'"{data_dir}"').replace('tls_dir = "tls"', "")
    Path(file).write_text(text)
    with ExitStack() as stack:
        started = [
            stack.enter_context(running([*LICTOR, "agent", "-config", file, "-node", name])) for name in plan.ports()
        ]
        for ports in plan.ports().values():
            line = f"kv put color blue -http-addr 127.0.0.1:{ports['http_port']}"
            wait_until(lambda line=line: "Success" in lictor(line, None))
        yield started


def test_a_failover_of_agents_is_watched_and_recorded():
    events = Path("events")
    with agents(3, "other.toml"), events.open("w") as output:
        lictor("services register -name web -id web-1 -http-addr server-1")
        error = lictor("maint -enable -service web-1 -http-addr server-2", 1)
        assert "enabled" in lictor(error.partition("Run: lictor ")[2])
        assert "@message" in json.loads(lictor("cluster logs -json -lines 1 server-1"))
        with running([*LICTOR, "cluster", "status", "-watch"], stdout=output):
            wait_until(lambda: " leads in term " in events.read_text())
            killed, successor = on_terminal("cluster kill leader").splitlines()
            successor = successor.partition(", elected after ")[0]
            wait_until(lambda: successor in events.read_text())
            wait_until(lambda: successor in lictor("history raft/leader"))
            assert "The quorum is lost: 2 of 3" in on_terminal("cluster kill leader")
            wait_until(lambda: "the quorum is lost" in events.read_text())
            assert f"Starting {successor.split()[0]}" in lictor("cluster start leader")
            assert f"Starting {killed.split()[1]}" in lictor("cluster start leader")
            wait_until(lambda: "the quorum is regained" in events.read_text())
        assert "regained raft/quorum" in lictor("history -prefix raft/")
        lictor("identity revoke -service-id web-1")
        assert "revoked revocation/web-1" in lictor("history revocation/web-1")
        assert len(lictor("cluster kill leader").splitlines()) == 1
        assert "its data removed" in lictor("cluster down -remove")
    assert not Path("lictor-data").exists()


def test_a_plain_start_finds_the_data_and_data_elsewhere_is_kept():
    with agents(1, data_dir="state") as (agent,):
        lictor("cluster down")
        agent.wait(PATIENCE_S)
    assert "using" in lictor("cluster up")
    assert lictor("kv get -http-addr server-1 color") == "blue\n"
    output = lictor("cluster down -remove")
    assert "data removed" not in output
    assert "state/server-1" in output
    assert "new, empty cluster" in lictor("cluster up -servers 1 -clients 1 -port-offset auto")


def test_agents_beside_a_stopped_cluster_are_found_and_leave_it_alone():
    lictor("cluster up -servers 1 -clients 0 -port-offset auto")
    lictor("kv put -http-addr server-1 color red")
    lictor("cluster down")
    with agents(1) as (agent,):
        assert json.loads(lictor("cluster status -json"))[0]["pid"] == agent.pid
        assert lictor("kv get -http-addr server-1 color") == "blue\n"
        assert "its data removed" in lictor("cluster down -remove")
    lictor("cluster up")
    assert lictor("kv get -http-addr server-1 color") == "red\n"


def test_a_partition_outlasts_restarts_until_the_advised_command():
    lictor("cluster up -servers 1 -clients 1 -port-offset auto")
    lictor("cluster partition client-1")
    for name in ("server-1", "client-1"):
        lictor(f"cluster kill {name}")
        lictor(f"cluster start {name}")
    wait_until(lambda: "undo it: lictor cluster status" in lictor("status -wait 2s -http-addr client-1", None))
    assert "lictor cluster heal" in lictor("cluster status", None)
    subprocess.run([*LICTOR, "cluster", "heal"], check=True)
    lictor("kv put -wait 60s -http-addr client-1 color blue")


def test_a_server_that_has_left_does_not_count_for_the_quorum():
    lictor("cluster up -servers 3 -clients 0 -port-offset auto")
    for name in ("server-2", "server-3"):
        lictor(f"leave -http-addr {name}")
    wait_until(lambda: lictor("cluster status -json", None).count('"dead"') == 2)
    lictor("kv put -http-addr server-1 color blue")
    assert "quorum is lost" not in lictor("cluster status", 1)


def test_both_log_commands_take_a_directory_and_an_address():
    lictor("cluster up -servers 1 -clients 1 -port-offset auto -dir other")
    try:
        for command in ("logs", "cluster logs"):
            for name in ("server-1", "client-1"):
                for flags in (name, f"-http-addr {name}", f"-http-addr {name} {name}"):
                    (ready,) = re.findall("ready: .*", lictor(f"{command} -dir other -wait 5s -n 1000 {flags}"))
                    assert name in ready
        assert "using client-1" in lictor("logs -dir other")
        assert "no local cluster" in lictor("logs -dir missing", 1)
    finally:
        lictor("cluster down -dir other")


def test_both_advised_commands_end_a_black_hole():
    command = json.dumps([sys.executable, str(ROOT / "examples/echo_server.py")])
    Path("cluster.toml").write_text(f'[services.api]\ncommand = {command}\n[services.web]\nupstreams = ["api"]\n')
    lictor("cluster up -config cluster.toml -servers 1 -clients 0 -port-offset auto")
    lictor("intentions create -http-addr server-1 web api")
    delete = ["config", "delete", "-kind", "request-tests", "-name", "api", "-http-addr", "server-1"]
    for advice in (["cluster", "heal"], delete):
        lictor("cluster fault -blackhole web api")
        wait_until(lambda: "black-holed" in lictor("status -http-addr server-1"))
        lictor(" ".join(advice))
        wait_until(lambda: "All is well" in lictor("status -http-addr server-1"))
