"""Whole hosts of a local cluster fail: their agents, sidecars and apps."""

import subprocess
import sys
from http.client import HTTPException

import pytest

from node.host.installation import LICTOR
from pytest_lictor import MeshError
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.processes import ROOT
from tests.support.promises import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.mesh(servers=1, clients=2)]

ECHO = [sys.executable, ROOT / "examples/echo_server.py"]


@pytest.fixture(scope="module")
def mesh(shared_mesh):
    """Each host has a caller, and a service that only it runs."""
    shared_mesh.service("one", ECHO, node="client-1")
    shared_mesh.service("two", ECHO, node="client-2")
    shared_mesh.service("web", upstreams=["one", "two"], replicas=2)
    shared_mesh.allow("web", "one", "two")
    return shared_mesh


def reaches(caller, service):
    try:
        return caller.upstream(service).get(timeout=1.5).status == 200
    except OSError, HTTPException:
        return False


def reachable(mesh):
    """Return the services that the caller on each host reaches."""
    return [[name for name in ("one", "two") if reaches(web, name)] for web in mesh.services["web"].instances]


def await_reachable(mesh, expected):
    wait_until(lambda: reachable(mesh) == expected)


ALL = [["one", "two"]] * 2
OWN = [["one"], ["two"]]


def states(mesh):
    return {row["name"]: row["state"] for row in mesh._program.status() if row["state"] != "running"}


def test_a_partition_stops_calls_in_both_directions_even_without_a_quorum(mesh):
    assert reachable(mesh) == ALL
    with mesh.servers[0].kill():
        fault = mesh.nodes["client-1"].partition(host=True)
        assert reachable(mesh) == OWN
        with mesh.nodes["client-2"].partition(host=True):
            await_reachable(mesh, ALL)
        assert reachable(mesh) == OWN
        fault.undo()
        await_reachable(mesh, ALL)


def test_a_partition_outlasts_restarts_and_ends_while_an_agent_is_down(mesh):
    mesh.run("cluster partition -host one")
    mesh.run("cluster kill -host client-1")
    mesh.run("cluster start client-1")
    mesh.run("cluster restart client-2")
    await_reachable(mesh, OWN)
    mesh.run("cluster kill client-2")
    assert "web-2 on client-2: its agent is dead" in mesh.run("cluster partition -host client-1", check=False).stderr
    mesh.run("cluster heal")
    mesh.run("cluster start client-2")
    await_reachable(mesh, ALL)


def test_a_fault_of_an_agent_says_what_it_spares(mesh):
    done = mesh.run("cluster partition client-2")
    assert done.stdout == "Partitioned: client-2\n"
    assert "Still running, with their calls: two-1, web-2" in done.stderr
    status = wait_until(
        lambda: (text := mesh.nodes["client-1"].run("status", check=False).stdout).count("client-2") and text
    )
    assert "Unreachable" not in status
    assert reachable(mesh) == ALL
    mesh.nodes["client-1"].partition()
    with pytest.raises(MeshError, match="partitioned with host=False"):
        mesh.nodes["client-2"].partition(host=True)


@pytest.mark.parametrize(("verb", "state"), [("kill", "dead"), ("stop", "dead"), ("pause", "paused")])
def test_a_host_fails_and_returns(mesh, verb, state):
    with getattr(mesh.nodes["client-2"], verb)(host=True):
        assert states(mesh) == dict.fromkeys(("client-2", "two-1", "web-2"), state)
        assert not reaches(mesh.services["web"], "two")
    assert states(mesh) == {}
    await_reachable(mesh, ALL)


def test_a_restart_starts_a_failed_host_and_otherwise_only_the_agent(mesh):
    mesh.run("cluster kill -host client-2")
    mesh.run("cluster restart client-2")
    assert states(mesh) == {}
    await_reachable(mesh, ALL)
    with mesh.services["two"].kill():
        mesh.run("cluster restart client-2")
        assert states(mesh) == {"two-1": "dead"}


def test_a_dead_node_is_named(mesh):
    node = mesh.nodes["client-2"]
    with node.kill():
        for done in (mesh.run("members -http-addr client-2", check=False), node.run("members", check=False)):
            assert done.returncode == 3
            assert "client-2 is dead. Start it: lictor cluster start client-2" in done.stderr


@pytest.mark.parametrize("program", ["lictor", pytest.param("envoy", marks=pytest.mark.external)])
def test_a_proxy_of_the_user_is_named(mesh, program, request):
    node = mesh.nodes["client-2"]
    node.api.request("PUT", "/v1/agent/service/register", json={"Name": "mine", "Connect": {"SidecarService": {}}})
    request.addfinalizer(lambda: node.run("services deregister -id mine"))
    words = [
        "connect",
        *(["envoy"] if program == "envoy" else []),
        "-sidecar-for",
        "mine",
        "-http-addr",
        str(node.api),
    ]
    if program == "envoy":
        need_envoy()
        words += ["-grpc-addr", f"127.0.0.1:{node.api.port + 2}"]
    with subprocess.Popen([*LICTOR, *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as proxy:
        try:
            wait_until(lambda: '"mine"' in node.api.get("/v1/operator/debug/host-partition").text)
            if program == "envoy":
                with pytest.raises(MeshError, match="mine on client-2: its proxy is Envoy"):
                    node.partition(host=True)
                assert reachable(mesh) == ALL
            else:
                assert f"(pid {proxy.pid})" in mesh.run("cluster pause -host client-2").stderr
                mesh.run("cluster resume client-2")
                assert proxy.poll() is None
        finally:
            proxy.terminate()


def test_a_chaos_run_fails_hosts(mesh, tmp_path):
    faults = "kill-host,pause-host,partition-host"
    done = mesh.run(
        "chaos", "run", "-dir", mesh.directory, "-faults", faults, "-minutes", 0.7, "-clients", 1, "-out", tmp_path
    )
    assert "-host client-" in done.stdout
    assert "Still running and healthy" in done.stdout
