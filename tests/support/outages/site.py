"""Servers and one client agent from Consul's configuration files, which both products read, and their outages."""

import base64
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from node.api.client.client import ApiClient
from node.api.client.errors import ApiError
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.dev_agent import typed
from tests.support.nodes.processes import running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
AGENT = "agent"
PORTS = ("http", "dns", "server", "serf_lan", "grpc")
NO_QUORUM_S = 30.0
REBOOT_S = 8.0
LOST_WRITES = 300


class Site(ExitStack):
    """Its processes end with the block."""

    def __init__(self, directory: Path, program: Sequence[str], servers: int) -> None:
        super().__init__()
        directory.mkdir()
        self.directory = directory
        self.program = program
        self.is_lictor = program[0] != CONSUL
        self.servers = [f"server-{number}" for number in range(servers)]
        self.ports = {name: dict(zip(PORTS, free_ports(len(PORTS)), strict=True)) for name in (*self.servers, AGENT)}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._key = base64.b64encode(os.urandom(32)).decode()

    def address(self, node: str = AGENT) -> str:
        return f"127.0.0.1:{self.ports[node]['http']}"

    @property
    def agent(self) -> ApiClient:
        return ApiClient(self.address())

    @property
    def server(self) -> ApiClient:
        return ApiClient(self.address(next(filter(self.is_running, self.servers))))

    def run(self, name: str, *command: str, **options: Any) -> None:
        environment = os.environ | {"CONSUL_HTTP_ADDR": self.address(), "HOME": str(self.directory)}
        with (self.directory / f"{name}.log").open("ab") as log:
            process = running(command, stdout=log, stderr=log, env=environment, **options)
            self.processes[name] = self.enter_context(process)

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def is_running(self, name: str) -> bool:
        return self.processes[name].poll() is None

    def start(self, node: str, program: Sequence[str] = ()) -> None:
        config = {
            "node_name": node,
            "data_dir": str(self.directory / node),
            "bind_addr": "127.0.0.1",
            "ports": self.ports[node] | {"serf_wan": -1},
            "encrypt": self._key,
            "retry_join": [f"127.0.0.1:{self.ports[server]['serf_lan']}" for server in self.servers],
            "retry_interval": "1s",
            "connect": {"enabled": True},
            "leave_on_terminate": False,
            "disable_update_check": True,
        }
        if node != AGENT:
            config |= {"server": True, "bootstrap_expect": len(self.servers)}
        file = self.directory / f"{node}.json"
        file.write_text(json.dumps(config))
        agent = AgentProcess(file.with_suffix(".log"), "-config-file", str(file), program=program or self.program)
        self.callback(agent.end, signal.SIGKILL)
        self.processes[node] = agent.process

    def kill(self, node: str) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def up(self, agent_program: Sequence[str] = ()) -> None:
        for server in self.servers:
            self.start(server)
        self.start(AGENT, agent_program)
        await_writes(self.agent)
        wait_until(lambda: sum(row["Voter"] for row in self._peers()) == len(self.servers))
        wait_until(lambda: self.agent.get(f"/v1/health/node/{AGENT}").json())

    def _peers(self) -> list[dict[str, Any]]:
        return self.server.get("/v1/operator/raft/configuration").json()["Servers"]

    def leader(self) -> str:
        return next(row["Node"] for row in self._peers() if row["Leader"])


def await_writes(api: ApiClient) -> None:
    wait_until(lambda: api.put("/v1/kv/ready", 1).json(), ignoring=(ApiError,))


def election(site: Site) -> None:
    site.kill(site.leader())


def no_quorum(site: Site) -> None:
    leader = site.leader()
    _power_cycle(site, [leader, next(name for name in site.servers if name != leader)], NO_QUORUM_S)


def server_reboot(site: Site) -> None:
    _power_cycle(site, site.servers, REBOOT_S)


def _power_cycle(site: Site, servers: list[str], off_s: float) -> None:
    for server in servers:
        site.kill(server)
    time.sleep(off_s)
    for server in servers:
        site.start(server)


def agent_restart(site: Site) -> None:
    site.processes[AGENT].terminate()
    site.processes[AGENT].wait()
    site.start(AGENT)
    await_writes(site.agent)


def restore(site: Site) -> None:
    """The only server loses its disk, and an old backup is restored into a new cluster."""
    (server,) = site.servers
    backup = str(site.directory / "backup.snap")
    typed(site.address(server), site.program, "snapshot", "save", backup)
    for number in range(LOST_WRITES):
        site.agent.put("/v1/kv/lost", number)
    site.agent.put("/v1/agent/service/register", {"Name": "after-backup"})
    site.kill(server)
    shutil.rmtree(site.directory / server)
    site.start(server)
    await_writes(site.server)
    flags = ["-foreign"] if site.is_lictor else []
    typed(site.address(server), site.program, "snapshot", "restore", *flags, backup)


OUTAGES = {election: 3, no_quorum: 3, server_reboot: 1, agent_restart: 1, restore: 1}
"""With the number of servers."""
