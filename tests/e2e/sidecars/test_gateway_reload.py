"""A reload of a gateway with workers serves the connections that still wait on its listeners."""

import os
import signal
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from cli.api.client import Api
from tests.hosts.cluster import wait_until
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def workers_of(pid: int) -> list[psutil.Process]:
    return [child for child in psutil.Process(pid).children() if "proxy.workers.worker" in child.cmdline()]


def test_waiting_connections_survive_a_reload_and_a_removed_listener_closes(tmp_path: Path) -> None:
    port, other_port = free_ports(2)
    log = tmp_path / "gateway.log"
    with dev_agent(tmp_path) as agent, ExitStack() as stack:

        def listen_on(number: int) -> None:
            listener = {"Name": "web", "Port": number, "Protocol": "http"}
            Api(agent).put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})

        listen_on(port)
        command = (*LICTOR, "gateway", "edge", "-workers", "2", "-http-addr", agent)
        gateway = stack.enter_context(running(*command, log=log))
        wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)
        workers = workers_of(gateway.pid)
        for worker in workers:  # as if they were overloaded
            worker.suspend()
        address = ("127.0.0.1", port)
        waiting = [stack.enter_context(socket.create_connection(address, PATIENCE_S)) for _ in range(20)]
        for connection in waiting:
            connection.sendall(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")

        os.kill(gateway.pid, signal.SIGUSR2)
        wait_until(lambda: "is the sidecar now" in log.read_text(), explain=log.read_text)
        for worker in workers:
            with suppress(psutil.NoSuchProcess):
                worker.kill()
        assert {connection.recv(12) for connection in waiting} == {b"HTTP/1.1 404"}

        listen_on(other_port)
        wait_until(lambda: accepts(other_port) and not accepts(port))
