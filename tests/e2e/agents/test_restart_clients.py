"""What the clients of an agent see while it restarts, with a service manager and without one."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually, wait_until
from tests.support.system.managed import Managed, runs
from tests.support.system.service_manager import descendants

PROBE_IMPORTS = """
import sys
from cli.main import main
from node.host.listeners import LISTENERS
LISTENERS.bind_early = lambda endpoints: sys.exit(" ".join(sys.modules))
main(sys.argv[1:])
"""


class Host:
    """The configuration of a single server, and its clients."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.http, self.dns, server, serf = free_ports(4)
        self._stack = stack
        self.flags = ["-config-file", str(directory / "config.json")]
        ports = {"http": self.http, "dns": self.dns, "server": server, "serf_lan": serf, "grpc": -1}
        config = {"node_name": "n1", "data_dir": str(directory / "data"), "bind_addr": "127.0.0.1", "ports": ports}
        (directory / "config.json").write_text(json.dumps(config | {"server": True, "bootstrap_expect": 1}))

    def request(self) -> socket.socket | None:
        try:
            client = self._stack.enter_context(socket.create_connection(("127.0.0.1", self.http), PATIENCE_S))
            client.sendall(b"GET /v1/agent/services HTTP/1.1\r\nHost: localhost\r\n\r\n")
        except ConnectionError:
            return None
        return client

    def query(self) -> socket.socket:
        client = self._stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        client.settimeout(PATIENCE_S)
        client.sendto(DNSRecord.question("n1.node.consul").pack(), ("127.0.0.1", self.dns))
        return client


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(tmp_path, stack)


def assert_answered(request: socket.socket | None, query: socket.socket) -> None:
    assert request is not None
    assert request.recv(12) == b"HTTP/1.1 200"
    assert [str(record.rdata) for record in DNSRecord.parse(query.recv(512)).rr] == ["127.0.0.1"]


@pytest.mark.slow
async def test_clients_wait_through_restarts_and_are_refused_once_a_start_fails(host: Host) -> None:
    service = Managed(host.directory, "agent", [*LICTOR, "agent", *host.flags])
    try:
        await service.start()
        (first,) = service.mains
        manager = int((host.directory / "agent.pid").read_text())
        request = host.request()
        assert_answered(request, host.query())
        os.kill(first, signal.SIGSTOP)
        waiting = host.request(), host.query()
        os.kill(first, signal.SIGKILL)
        await eventually(lambda: not runs(first) and any(map(handles_sigterm, descendants(manager))))
        await service.restart()  # interrupts the start
        assert_answered(*waiting)

        (host.directory / "config.json").write_text('{"no_such_key": true}')
        os.kill(service.mains[-1], signal.SIGKILL)
        await eventually(lambda: host.request() is None)
    finally:
        await asyncio.to_thread(service.stop)


def handles_sigterm(pid: int) -> bool:
    process = Path(f"/proc/{pid}")
    try:
        caught = int((process / "status").read_text().partition("SigCgt:")[2].split()[0], 16)
        command = (process / "cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:  # it has ended since it was listed
        return False
    return b"-config-file" in command and bool(caught >> (signal.SIGTERM - 1) & 1)


@pytest.mark.slow
def test_without_a_service_manager_clients_wait_for_most_of_a_restart(host: Host) -> None:
    with AgentProcess(host.directory / "first.log", *host.flags) as agent:
        wait_until(lambda: "ready:" in agent.log.read_text())
        wait_until(lambda: DNSRecord.parse(host.query().recv(512)).rr)
    with AgentProcess(host.directory / "second.log", *host.flags) as agent:
        request = wait_until(host.request)
        assert "raft" not in agent.log.read_text()
        wait_until(lambda: "ready:" in agent.log.read_text())
        assert_answered(request, host.query())


def test_nothing_heavy_is_imported_before_the_early_bind(host: Host) -> None:
    state = host.directory / "data" / "data" / "n1"
    state.mkdir(parents=True)
    (state / "lock").touch()
    command = [sys.executable, "-c", PROBE_IMPORTS, "agent", *host.flags]
    modules = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False).stderr.split()
    assert "node.host.listeners" in modules
    assert not {"asyncio", "aiohttp", "cryptography", "raftstate.state.machine", "node.agent.agent"}.intersection(
        modules
    )
