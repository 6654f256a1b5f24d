"""Proxies of release 0.10.0, which an agent of the previous release serves and a current agent rejects."""

from __future__ import annotations

import socketserver
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.local.cluster.ports import free_ports
from node.agent.streams.rejected import TOO_OLD
from tests.support.apps.echoes import TcpEcho, echoes
from tests.support.apps.threads import serving
from tests.support.nodes.processes import Mesh, mesh, running
from tests.support.nodes.released import V0_10, V0_13, released
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

HOST = 1
AGENT = "client-2"


@pytest.fixture
def lictor(tmp_path: Path) -> Iterator[Mesh]:
    """A cluster in which one agent runs the previous release."""
    with mesh(tmp_path, servers=1) as cluster:
        restart_agent(cluster, "env", f"PYTHONPATH={released(V0_13)}")
        yield cluster


@pytest.fixture
def app_port() -> Iterator[int]:
    with serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), TcpEcho)) as port:
        yield port


def restart_agent(lictor: Mesh, *prefix: str) -> None:
    supervisor = lictor.supervisor
    supervisor.stop([AGENT])
    supervisor.wait_ready(supervisor.start([AGENT], prefix), print)


def old_code() -> dict[str, str]:
    return {"PYTHONPATH": str(released(V0_10))}


def start_old_sidecar(lictor: Mesh, service: str, port: int, *flags: str) -> None:
    lictor.home(service, [{"name": service, "port": port}])
    arguments = ["-proxy", "./proxy.json", "-register", "-name", service, "-service-id", service, *flags]
    lictor.sidecar(service, HOST, arguments, old_code())


def upstream_port(lictor: Mesh, instance: str, host: int) -> int:
    proxy = lictor.api(host).get(f"/v1/agent/service/{instance}-sidecar-proxy").json()["Proxy"]
    return int(proxy["Upstreams"][0]["LocalBindPort"])


def set_intention(lictor: Mesh, action: str, source: str, destination: str) -> None:
    lictor.api().put(
        "/v1/connect/intentions/exact", {"Action": action}, {"source": source, "destination": destination}
    )


def test_an_old_sidecar_accepts_no_call_and_is_reported(lictor: Mesh, app_port: int) -> None:
    set_intention(lictor, "allow", "web", "api")
    start_old_sidecar(lictor, "api", app_port)
    # This caller keeps its last instances, so only the callee can stop its calls.
    start_old_sidecar(lictor, "web", 0, "-upstreams", "api=api")
    port = upstream_port(lictor, "web", HOST)
    wait_until(lambda: echoes("tcp", port))

    restart_agent(lictor)
    set_intention(lictor, "deny", "web", "api")
    wait_until(lambda: not echoes("tcp", port))

    wait_until(lambda: all(TOO_OLD in process.text() for process in lictor.backgrounds))
    assert TOO_OLD in lictor.supervisor.log_tail(AGENT, 100)
    for command in (["status"], ["why", "web", "api"]):
        wait_until(lambda words=command: "0.10.0 or older" in lictor.lictor(*words, may_fail=True).stdout)
    assert lictor.lictor("why", "web", "api", may_fail=True).returncode
    assert not echoes("tcp", port)


def test_an_old_gateway_closes_its_listeners_and_does_not_start_again(lictor: Mesh, app_port: int) -> None:
    (port,) = free_ports(8080, 1)
    listener = {"Port": port, "Protocol": "tcp", "Services": [{"Name": "api"}]}
    lictor.api().put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]})
    set_intention(lictor, "allow", "edge", "api")
    lictor.stand("api", "api-1", port=app_port)
    command = [sys.executable, "-P", "-m", "cli", "gateway", "edge", "-http-addr", lictor.hosts[HOST]]
    environment = lictor.environment(old_code())
    with running(command, env=environment):
        wait_until(lambda: echoes("tcp", port))
        restart_agent(lictor)
        wait_until(lambda: not echoes("tcp", port))

    again = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert again.returncode
    assert TOO_OLD in again.stderr


def test_old_and_current_sidecars_fall_back_to_plain_mtls_with_intentions(lictor: Mesh, app_port: int) -> None:
    """They share no version of the session protocol. The old ones run until their own agent is upgraded."""
    set_intention(lictor, "allow", "*", "*")
    lictor.stand("new-api", "new-api", port=app_port)
    start_old_sidecar(lictor, "old-api", app_port)
    lictor.stand("new-web", "new-web", upstreams="api=old-api")
    start_old_sidecar(lictor, "old-web", 0, "-upstreams", "api=new-api")
    ports = upstream_port(lictor, "new-web", 0), upstream_port(lictor, "old-web", HOST)
    wait_until(lambda: all(echoes("tcp", port) for port in ports))
    set_intention(lictor, "deny", "*", "*")
    wait_until(lambda: not any(echoes("tcp", port) for port in ports))
