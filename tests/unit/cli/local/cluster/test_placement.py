"""Where a local cluster from a file keeps its data and listens, and how commands find it."""

import json
import os
import socket
from pathlib import Path

import pytest

from cli.api import local_nodes
from cli.api.local_nodes import resolve_address
from cli.errors import UserFacingError
from cli.local.cluster.layout import Layout, Plan
from cli.local.cluster.processes import Process
from cli.local.cluster.user_config import adopt, new_placement
from cli.main import main
from node.host.directory import HostDirectory
from node.processes.startup.installation import ClusterFile
from proxy.net.proc import process_stat

FILE = Path("cluster.toml")
SERVICES = '[services.api]\ncommand = "serve"\nport = 8080\nreplicas = 2\n[services.db]\nport = 5432\n'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LICTOR_DATA_DIR", str(tmp_path))


def place(directory, text, offset=0, **options):
    FILE.write_text(text)
    layout = Layout(Path(directory))
    adopt(layout, FILE, new_placement(layout, FILE, Plan(3, 1, offset), **options))
    return layout


def test_a_file_needs_no_nodes(tmp_path):
    config = place("a", SERVICES).load()
    assert list(config.nodes) == ["server-1", "server-2", "server-3", "client-1"]
    assert config.node("server-1").data_dir == tmp_path / "a/data/server-1"
    assert main(["validate", str(FILE)]) == 0


def test_an_offset_moves_only_the_apps_that_the_cluster_starts():
    layout = place("a", SERVICES, 100)
    assert [workload.port for workload in layout.load().workloads.services] == [8180, 5432]
    assert layout.load().node("client-1").http_port == 8600


def test_automatic_ports_survive_an_edit():
    layout = place("a", SERVICES, auto_ports=True)
    api, _ = layout.load().workloads.services
    FILE.write_text('[services.new]\ncommand = "serve"\nport = 80\n' + SERVICES)
    adopt(layout, FILE)
    assert layout.load().workloads.services[1] == api


def test_nodes_read_the_same_settings_as_the_supervisor():
    text = '[federation]\nkey_file = "wan.key"\n[nodes.a.b]\nrole = "server"\nmeta = { log_dir = "x" }'
    layout = place("a", text, auto_ports=True)
    ours, theirs = layout.load(), ClusterFile(FILE, "a.b", placement=layout.record_file).load().cluster
    assert (theirs.nodes, theirs.federation, theirs.tls_dir) == (ours.nodes, ours.federation, ours.tls_dir)


def test_a_copy_of_a_host_that_was_set_up_does_not_use_its_directory(tmp_path):
    HostDirectory(tmp_path).api_address.touch()
    layout = place("a", '[nodes.s]\nrole = "server"', 100)
    assert ClusterFile(FILE, "s").load().cluster.host_directory == tmp_path
    assert ClusterFile(FILE, "s", placement=layout.record_file).load().cluster.host_directory == tmp_path / "a"


def test_a_reload_reads_the_edited_file_and_keeps_the_placement(tmp_path):
    layout = place("a", SERVICES, 100)
    installation = ClusterFile(FILE, "client-1", placement=layout.record_file)
    assert installation.load().cluster.log_level == "info"
    FILE.write_text(SERVICES + '[cluster]\nlog_level = "debug"')
    loaded = installation.load()
    assert (loaded.cluster.log_level, loaded.node.http_port) == ("debug", 8600)
    assert loaded.source_of("cluster.log_level").origin == str(tmp_path / FILE)
    assert loaded.source_of("node.http_port").origin == "lictor cluster up"


def test_existing_data_is_used_only_without_another_directory(tmp_path):
    Path("data/server-1/raft").mkdir(parents=True)
    text = Plan(1, 0).toml()
    assert place("lictor-data", text).load().data_dir == tmp_path / "data"
    assert place("copy", text, 100).load().tls_dir == tmp_path / "copy/data/tls"
    with pytest.raises(UserFacingError, match="the data of another cluster"):
        place("new", text)


@pytest.fixture
def default_port(monkeypatch):
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        monkeypatch.setattr(local_nodes, "DEFAULT_ADDRESS", f"127.0.0.1:{sock.getsockname()[1]}")
        yield sock


@pytest.fixture
def live_node(default_port):
    layout = Layout(Path("lictor-data"))
    Process(os.getpid(), process_stat(os.getpid())[1]).write(layout.pid("server-2"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        layout.addresses.write_text(json.dumps({"server-1": local_nodes.DEFAULT_ADDRESS, "server-2": address}))
        yield address


def test_commands_find_a_live_node(live_node, capsys):
    assert resolve_address("") == resolve_address("server-2") == live_node
    assert "using server-2 of the cluster in lictor-data" in capsys.readouterr().err
    assert resolve_address("server-2:8500") == "server-2:8500"


def test_an_agent_at_the_default_address_comes_first(live_node, default_port):
    default_port.listen()
    assert resolve_address("") == local_nodes.DEFAULT_ADDRESS


def test_a_host_that_was_set_up_uses_no_local_cluster(live_node):
    HostDirectory(Path()).api_address.parent.mkdir(exist_ok=True)
    HostDirectory(Path()).api_address.touch()
    assert resolve_address("") == local_nodes.DEFAULT_ADDRESS


def test_another_users_cluster_is_not_used(live_node, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert resolve_address("") == local_nodes.DEFAULT_ADDRESS
