"""What a command does about a dead node of the local cluster: it uses another, or says how to start it."""

import json
import os

import pytest

from cli.api import local_nodes
from cli.api.client import Api
from cli.api.local_nodes import ADDRESSES_FILE, DIR_VARIABLE, advice_if_dead, node_address
from cli.errors import UserFacingError
from cli.terminal.flags import Args
from proxy.net.proc import process_stat

ADDRESSES = {"client-1": "127.0.0.1:8500", "server-1": "127.0.0.1:8520"}


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv(DIR_VARIABLE, str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def write_cluster(directory, *running):
    (directory / "run").mkdir(parents=True)
    (directory / ADDRESSES_FILE).write_text(json.dumps(ADDRESSES))
    process = {"pid": os.getpid(), "started": process_stat(os.getpid())[1]}
    for name in running:
        (directory / "run" / f"{name}.pid").write_text(json.dumps(process))


def advice(name, directory):
    return advice_if_dead(name, node_address(name, directory) or name)


def test_only_a_dead_node_gets_advice(directory):
    write_cluster(directory, "server-1")
    for given in ("client-1", "127.0.0.1:8500"):
        assert advice(given, directory) == "client-1 is dead. Start it: lictor cluster start client-1"
    for given in ("server-1", "127.0.0.1:8520", "127.0.0.1:1", ""):
        assert advice(given, directory) == ""


def test_a_stopped_cluster_is_started_as_a_whole(directory):
    write_cluster(directory)
    assert advice("server-1", directory) == "server-1 is dead. Start all nodes: lictor cluster up"
    assert advice("127.0.0.1:8520", directory) == ""


def test_with_several_datacenters_the_command_names_the_datacenter(directory):
    write_cluster(directory / "dc1", "server-1")
    write_cluster(directory / "dc2", "client-1")
    assert advice("client-1", directory).endswith("lictor cluster start client-1.dc1")
    assert advice("server-1.dc2", directory).endswith("lictor cluster start server-1.dc2")
    assert advice("client-1.dc2", directory) == ""


CLIENT = ADDRESSES["client-1"]
SERVER = ADDRESSES["server-1"]


@pytest.mark.parametrize(
    ("running", "isolated", "variables", "flags", "expected"),
    [
        (["client-1", "server-1"], "", {}, {}, SERVER),
        (["client-1"], "", {}, {}, CLIENT),
        (["client-1", "server-1"], "server-1", {}, {}, CLIENT),
        ([], "", {}, {}, SERVER),
        (["client-1"], "", {"LICTOR_APP_AGENT": ""}, {}, SERVER),
        (["client-1"], "", {"LICTOR_HTTP_ADDR": SERVER}, {}, SERVER),
        (["client-1"], "", {}, {"http-addr": SERVER}, SERVER),
        (["client-1"], "", {"CONSUL_HTTP_ADDR": "127.0.0.1:1"}, {}, "127.0.0.1:1"),
    ],
)
def test_an_app_falls_back_from_its_agent_unless_the_user_chose_it(
    directory, monkeypatch, running, isolated, variables, flags, expected
):
    write_cluster(directory, *running)
    (directory / local_nodes.PARTITION_FILE).write_text(isolated)
    monkeypatch.setattr(local_nodes, "is_listening", lambda address: True)
    defaults = {"LICTOR_HTTP_ADDR": "", "CONSUL_HTTP_ADDR": SERVER, "LICTOR_APP_AGENT": SERVER}
    for name, value in (defaults | variables).items():
        monkeypatch.setenv(name, value)
    api = Api.of(Args(flags, [], []))
    assert api.address == expected
    assert "cluster start 127." not in api.unreachable_advice


def test_an_app_uses_the_cluster_that_it_names(directory, monkeypatch):
    write_cluster(directory, "client-1")
    monkeypatch.setattr(local_nodes, "is_listening", lambda address: True)
    for name in ("CONSUL_HTTP_ADDR", "LICTOR_APP_AGENT"):
        monkeypatch.setenv(name, "127.0.0.1:1")
    monkeypatch.setenv("LICTOR_HTTP_ADDR", "")
    monkeypatch.setenv("LICTOR_CLUSTER_DIR", str(directory))
    assert Api.of(Args({}, [], [])).address == CLIENT
    monkeypatch.setenv("LICTOR_CLUSTER_DIR", str(directory / "mistyped"))
    with pytest.raises(UserFacingError, match="Check LICTOR_CLUSTER_DIR"):
        Api.of(Args({}, [], []))
    monkeypatch.delenv("LICTOR_CLUSTER_DIR")
    assert Api.of(Args({}, [], [])).address == "127.0.0.1:1"
