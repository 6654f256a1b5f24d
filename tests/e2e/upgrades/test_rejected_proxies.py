"""Proxies of release 0.10.0, which could misread their configuration, are rejected."""

from __future__ import annotations

import socketserver
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.agent.streams.rejected import TOO_OLD
from node.backend.protocol.old_releases import OLD_RELEASE
from tests.support.apps.echoes import TcpEcho, echoes
from tests.support.apps.threads import serving
from tests.support.nodes.processes import Mesh, mesh, running
from tests.support.nodes.released import V0_10, released
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@contextmanager
def rejected(lictor: Mesh, log: Path, *words: str) -> Iterator[None]:
    """Run a command of the old release, and wait until it has printed the rejection."""
    command = [sys.executable, "-P", "-m", "cli", *words, "-http-addr", lictor.hosts[0]]
    environment = lictor.environment({"PYTHONPATH": str(released(V0_10))})
    with log.open("w") as output, running(command, env=environment, stdout=output, stderr=subprocess.STDOUT):
        wait_until(lambda: TOO_OLD in log.read_text(), explain=log.read_text)
        yield


def test_an_old_sidecar_and_an_old_gateway_take_no_call_and_are_reported(tmp_path: Path) -> None:
    upstream, listener = free_ports(2)
    with (
        mesh(tmp_path, servers=1) as lictor,
        serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), TcpEcho)) as app_port,
    ):
        api = lictor.api()
        api.put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": "*", "destination": "*"})
        lictor.stand("api", "api-1", port=app_port)
        sidecar = {"Proxy": {"Upstreams": [{"DestinationName": "api", "LocalBindPort": upstream}]}}
        api.put("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
        edge = {"Port": listener, "Protocol": "tcp", "Services": [{"Name": "api"}]}
        api.put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [edge]})
        with (
            rejected(lictor, tmp_path / "web.log", "connect", "proxy", "-sidecar-for", "web"),
            rejected(lictor, tmp_path / "edge.log", "gateway", "edge"),
        ):
            wait_until(lambda: OLD_RELEASE in lictor.lictor("status", may_fail=True).stdout)
            assert not any(echoes("tcp", port) for port in (upstream, listener))
