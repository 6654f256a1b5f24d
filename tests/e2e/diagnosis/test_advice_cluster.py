"""The advice of ``lictor status`` and ``lictor why`` that needs a cluster of processes, or Envoy."""

import json
import signal
import sys
from collections.abc import Callable
from typing import Any

import pytest

from node.observability.diagnosis.catalog.cluster import QUORUM_LOST
from tests.support.diagnosis.advice import Advice, command_name, commands_in
from tests.support.envoy.sidecars import ENVOY, register_sidecar, stand
from tests.support.nodes.processes import Mesh, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

REPAIRS = {
    Advice("cluster._START_LOCAL", "cluster up"),
    Advice("cluster._START_LOCAL", "cluster resume"),
    Advice("cluster.CHECKS_NOT_RUN", "reload"),
    Advice("instances.restart_command", "connect envoy"),
    Advice("paths.ENVOY_TO_EXTERNAL", "connect proxy"),
}
INSPECTIONS = {"check", "logs", "operator raft recover"}
"""What this file covers, for ``tests/gate/test_advice.py``."""
Remedies = Callable[[], list[str]]


def of_status(mesh: Mesh) -> Remedies:
    return lambda: [problem["Remedy"] for problem in mesh.api().get("/v1/mesh/status").json()["Troubles"]]


def of_why(mesh: Mesh, *words: str) -> Remedies:
    return lambda: [json.loads(mesh.lictor("why", "-json", *words, may_fail=True).stdout)["Remedy"]]


def matching(remedies: Remedies, command: str) -> list[list[str]]:
    return [words for remedy in remedies() for words in commands_in(remedy) if command_name(words) == command]


def advised(remedies: Remedies, command: str) -> list[str]:
    """Wait until a command is advised, and return its words."""
    found = wait_until(lambda: matching(remedies, command))
    assert found, remedies()
    return found[0]


def await_gone(remedies: Remedies, command: str) -> None:
    wait_until(lambda: not matching(remedies, command), explain=remedies)


def declared(mesh: Mesh) -> Any:
    return mesh.lictor("export", quiet=True).stdout, sorted(mesh.api().get("/v1/catalog/services").json())


def test_cluster_up_and_resume_restore_the_quorum(lictor: Mesh) -> None:
    before, clients = declared(lictor), [lictor.supervisor.process(name) for name in ("client-1", "client-2")]
    lictor.cluster("kill", "server-1")
    recover = advised(lambda: [QUORUM_LOST.remedy], "operator raft recover")  # never advised for a local cluster
    assert "recover" in lictor.lictor(*recover).stdout
    directory = ("-dir", str(lictor.layout.directory))
    lictor.lictor(*advised(of_status(lictor), "cluster up"), *directory)
    lictor.supervisor.pause("server-1")
    status = lictor.lictor(*advised(of_status(lictor), "cluster status"), *directory, may_fail=True)
    assert "lictor cluster resume" in status.stdout + status.stderr
    assert lictor.lictor("cluster", "resume", *directory).stdout == "Resumed server-1\n"
    await_gone(of_status(lictor), "cluster status")
    await_gone(of_status(lictor), "cluster up")
    assert declared(lictor) == before
    assert [lictor.supervisor.process(name) for name in ("client-1", "client-2")] == clients


def test_reload_starts_the_checks_of_external_nodes(lictor: Mesh) -> None:
    original = lictor.layout.config.read_text()
    disabled = original.replace("\nrole = ", '\nexternal_checks = "off"\nrole = ')
    lictor.layout.config.write_text(disabled)
    for name in lictor.supervisor.names:
        lictor.lictor("reload", "-http-addr", lictor.supervisor.http_addr(name))
    # An agent with external_checks = "on" reports a loopback target as critical, without dialling it.
    check = {"Name": "up", "Definition": {"TCP": f"127.0.0.1:{free_ports(1)[0]}", "Interval": "1h"}}
    node = {"Node": "saas", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}, "Check": check}
    lictor.api().put("/v1/catalog/register", node)
    words, before = advised(of_status(lictor), "reload"), declared(lictor)
    lictor.layout.config.write_text(disabled.replace('"off"\nrole = "client"', '"on"\nrole = "client"', 1))
    lictor.lictor(*words)
    await_gone(of_status(lictor), "reload")
    assert declared(lictor) == before
    lictor.api().put("/v1/catalog/deregister", {"Node": "saas"})


def test_check_and_status_give_the_same_advice(lictor: Mesh) -> None:
    warning = {"CheckID": "_node_warning:disk", "Name": "disk", "Status": "warning", "Output": "the disk is full"}
    lictor.api().put("/v1/catalog/register", {"Node": "db-1", "Address": "127.0.0.1", "Check": warning})
    remedy = "on db-1: free up disk space"
    wait_until(lambda: remedy in of_status(lictor)())
    assert remedy in lictor.lictor("check", may_fail=True).stdout
    lictor.api().put("/v1/catalog/deregister", {"Node": "db-1"})


def test_logs_shows_a_gateway_that_does_not_complete_handshakes(lictor: Mesh) -> None:
    (port,) = free_ports(1)
    lictor.api().put(
        "/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": port}]}
    )
    rule = {"Filters": {"RequestRedirect": {"Hostname": "shop.example"}}}
    lictor.api().put(
        "/v1/config", {"Kind": "http-route", "Name": "r", "Parents": [{"Name": "edge"}], "Rules": [rule]}
    )
    url = f"http://127.0.0.1:{port}/"
    with running([sys.executable, "-m", "cli", "gateway", "edge"], env=lictor.environment()) as gateway:
        wait_until(lambda: "responds without TLS" in lictor.lictor("why", url, may_fail=True).stdout)
        wait_until(lambda: "listener web" in lictor.lictor("logs", "edge", may_fail=True).stdout)
        gateway.send_signal(signal.SIGSTOP)
        assert "listener web" in lictor.lictor(*advised(of_why(lictor, url), "logs")).stdout


def test_envoy_is_restarted_and_then_replaced_as_advised(stage: Mesh) -> None:
    row = {"Node": "saas", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
    stage.api().put("/v1/catalog/register", row | {"Service": {"Service": "billing", "Port": free_ports(1)[0]}})
    stage.api().put(
        "/v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "billing"}]}
    )
    with running([sys.executable, "-m", "cli", "gateway", "egress"], env=stage.environment()):
        register_sidecar(stage, "web", "billing", free_ports(1)[0])
        instance, why = stand(stage, ENVOY, "web", 0), of_why(stage, "web", "billing")
        replace, before = advised(why, "connect proxy"), declared(stage)

        stage.backgrounds[-1].signal(signal.SIGKILL)
        stage.end_background(instance)
        stage.sidecar(instance, 0, advised(why, "connect envoy")[1:], {})
        await_gone(why, "connect envoy")

        stage.end_background(instance)
        stage.sidecar(instance, 0, replace[1:], {})
        advised(why, "intentions create")  # the next problem on the path
        assert declared(stage) == before
