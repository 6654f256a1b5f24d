"""A local cluster whose sidecars the user starts, as in the walkthrough."""

import shlex
import socket
import subprocess

import pytest

from cli.local.cluster.layout import Layout
from cli.local.cluster.supervisor import Supervisor
from node.host.installation import LICTOR
from tests.hosts.cluster import wait_until
from tests.support.apps.echoes import HttpEcho
from tests.support.apps.threads import serving_http
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.port_sharing import Host, responds

pytestmark = pytest.mark.slow


def lictor(line, code=0):
    done = subprocess.run([*LICTOR, *line.split()], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    return done.stdout or done.stderr


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setenv("LICTOR_CLUSTER_DIR", str(tmp_path / "cluster"))
    (tmp_path / "mesh.toml").write_text("[cluster]\nfault_injection = false")
    try:
        lictor(f"cluster up -config {tmp_path}/mesh.toml -servers 1 -clients 1 -port-offset auto")
        yield Host(Supervisor(Layout(tmp_path / "cluster")).http_addr("server-1"), tmp_path)
    finally:
        lictor("cluster down")


def test_a_reload_applies_an_edit(host, tmp_path):
    (tmp_path / "mesh.toml").write_text('[cluster]\nlog_level = "debug"')
    assert "cluster.log_level" in lictor("reload")


def test_checks_and_faults_know_the_users_sidecars(host):
    (port,) = free_ports(1)
    with serving_http(HttpEcho) as app_port:
        host.register("db", "db-1", 0, app_port)
        host.register("web", "web-1", port)
        with host.sidecar("db-1"), host.sidecar("web-1"):
            lictor("intentions create web-1 db-1 -verb http")
            wait_until(lambda: responds(port))
            assert lictor("intentions check web db", 1) == "Allowed for some instances\n"
            assert lictor("intentions check web-1 db-1", 1) == "Allowed for all HTTP requests\n"
            assert "created intention/web:web-1/db:db-1" in lictor("history intention/web-1/db-1")
            lictor("cluster fault -reset web db")
            assert not responds(port)
            lictor("cluster kill client-1")
            assert "Still down: client-1. Next: lictor cluster start client-1" in lictor("cluster heal")
            assert responds(port)
            advice = lictor("cluster fault -status 503 web db", 1).splitlines()[-1]
            subprocess.run(advice.replace("lictor", shlex.join(LICTOR)), shell=True, check=True)
            lictor("cluster fault -status 503 web db")
            assert not responds(port)


def test_a_service_chooses_how_long_it_may_take_to_start(host, tmp_path):
    (tmp_path / "slow.toml").write_text('[services.slow]\ncommand = "sleep 600"\nport = 1\nready_timeout = "2s"')
    done = subprocess.run([*LICTOR, "cluster", "add", tmp_path / "slow.toml"], capture_output=True, check=False)
    assert b"after 2 s. If it starts slowly, raise its ready_timeout" in done.stderr


def test_an_upstream_on_its_apps_port_does_not_loop(host, tmp_path):
    (port,) = free_ports(1)
    lictor("intentions create web db")
    host.register("web", "web-1", port)
    with host.sidecar("web-1"):
        host.register("db", "db-1", 0, port)
        with host.sidecar("db-1"):
            wait_until(lambda: "would loop" in (tmp_path / "web-1.log").read_text())
            assert not responds(port)


def test_the_bytes_of_an_open_connection_are_reported(host):
    (port,) = free_ports(1)
    lictor("intentions create web db")
    with socket.create_server(("127.0.0.1", 0)) as app:
        host.register("db", "db-1", 0, app.getsockname()[1])
        host.register("web", "web-1", port)
        with host.sidecar("db-1"), host.sidecar("web-1"):
            connection = socket.create_connection(("127.0.0.1", port), PATIENCE_S)

            def is_reported():
                connection.sendall(bytes(100))
                pairs = host.api.get("/v1/mesh/traffic").json()["Pairs"]
                return any(pair["Active"] == 1 and pair["TCPBytesPerSecond"] > 100 for pair in pairs)

            with connection:
                wait_until(is_reported)
