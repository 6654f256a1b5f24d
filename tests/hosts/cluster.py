"""A cluster on test hosts, set up as an operator would: one configuration file and `lictor tls` certificates."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.support import promises
from tests.support.promises import PATIENCE_S
from tests.support.system.hosts import IPV4, Host, Network

ROOT = Path(__file__).resolve().parents[2]
POLL_S = 0.1
STARTS_S = 3 * PATIENCE_S
"""Several agents start at once, each on a machine of its own, and here all share one."""
LICTOR = (sys.executable, "-P", "-m", "cli")
wait_until = partial(promises.wait_until, timeout_s=STARTS_S)


def environment() -> dict[str, str]:
    """Return the environment of a shell on a test host."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("CONSUL_", "LICTOR_"))}
    return {**kept, "PYTHONUNBUFFERED": "1", "PATH": f"{Path(sys.executable).parent}:{kept.get('PATH', '')}"}


def start_agent(host: Host, *flags: str, program: Sequence[str] = LICTOR) -> subprocess.Popen[Any]:
    """Start an agent in a host's directory, with its output in ``agent.log`` there."""
    with (host.directory / "agent.log").open("ab") as log:
        return host.start(*program, "agent", *flags, cwd=host.directory, env=environment(), stdout=log, stderr=log)


class HostCluster:
    """Nodes by name, each on the host of that name with its own copy of the files."""

    def __init__(self, network: Network, names: Sequence[str], extra: str = "") -> None:
        self.network, self.extra = network, extra
        self.files = network.directory / "operator"
        self.files.mkdir()
        self.hosts: dict[str, Host] = {}
        self._agents: dict[str, subprocess.Popen[Any]] = {}
        self._lictor_here("tls", "ca", "create")
        for name in names:
            self._lictor_here("tls", "cert", "create", "-node", name, "-role", name.partition("-")[0])
            self.hosts[name] = network.add(name)
        self.write_config()

    def _lictor_here(self, *arguments: str) -> None:
        subprocess.run([*LICTOR, *arguments], cwd=self.files, env=environment(), check=True, capture_output=True)

    def write_config(self) -> None:
        """Write cluster.toml with the hosts' present addresses, and copy the files to each host."""
        text = f'[cluster]\ndata_dir = "data"\ntls_dir = "tls"\n{self.extra}'
        for name, host in self.hosts.items():
            text += f'[nodes.{name}]\nrole = "{name.partition("-")[0]}"\nbind_address = "{host.address}"\n'
        (self.files / "cluster.toml").write_text(text)
        for host in self.hosts.values():
            shutil.copytree(self.files, host.directory, dirs_exist_ok=True)

    def log(self, name: str) -> Path:
        """Return the log of a node's agent."""
        return self.hosts[name].directory / "agent.log"

    def start(self, *names: str) -> None:
        """Start the agents of these hosts, or of all."""
        for name in names or self.hosts:
            self._agents[name] = start_agent(self.hosts[name], "-config", "cluster.toml", "-node", name)

    def send_signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a host's agent."""
        self._agents[name].send_signal(number)

    def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> None:
        """End a host's agent, and wait for its end."""
        agent = self._agents.pop(name)
        agent.send_signal(number)
        agent.wait(30)

    def lictor(self, name: str, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command of lictor on a host."""
        host = self.hosts[name]
        return host.run(*LICTOR, *arguments, cwd=host.directory, env=environment(), check=check)

    def get(self, name: str, path: str) -> str:
        """Return what a host's agent answers to a GET; empty where it answers nothing."""
        return self.hosts[name].ask_agent(path, timeout_s=5)[1]

    def replace(self, name: str) -> Host:
        """Lose a host with all its files, and set up another under its name; nothing runs on it yet."""
        self.network.remove(self.hosts[name])
        self._agents.pop(name, None)
        host = self.hosts[name] = self.network.add(name)
        self.write_config()
        return host

    def wait_ready(self, *names: str) -> None:
        """Wait until the agents of these hosts, or of all, are ready."""
        for name in names or self.hosts:
            wait_until(self.hosts[name].agent_is_ready, explain=partial(self.get, name, "/v1/status/ready"))

    def addresses(self, name: str, service: str) -> dict[str, str]:
        """Return the passing instances of a service as a host's agent knows them: their addresses by node."""
        rows: list[Any] = json.loads(self.get(name, f"/v1/health/service/{service}?passing") or "[]")
        return {row["Node"]["Node"]: row["Service"]["Address"] or row["Node"]["Address"] for row in rows}

    def start_program(self, name: str, *command: str) -> None:
        """Start a program of a host's user."""
        host = self.hosts[name]
        host.start(*command, cwd=host.directory, env=environment())

    def connect(self, name: str, service: str, *, port: int = 0, upstreams: str = "", **more: Any) -> None:
        """Start a service's sidecar, and wait until it is ready."""
        host = self.hosts[name]
        (host.directory / "proxy.json").write_text(
            json.dumps({"services": [{"name": service, "port": port, **more}]})
        )
        log = host.directory / f"{service}.log"
        command = [*LICTOR, "connect", "-sidecar", "-proxy", "proxy.json", "-register", "-upstreams", upstreams]
        with log.open("wb") as output:
            host.start(*command, cwd=host.directory, env=environment(), stdout=output, stderr=output)
        wait_until(lambda: "is ready" in log.read_text())


@contextmanager
def host_cluster(prefix: str = IPV4, servers: int = 3, clients: int = 2, **options: Any) -> Iterator[HostCluster]:
    """Make hosts with a node each; nothing runs yet. A failure shows the logs' ends."""
    names = [f"server-{n}" for n in range(1, servers + 1)] + [f"client-{n}" for n in range(1, clients + 1)]
    with Network(prefix) as network:
        cluster = HostCluster(network, names, **options)
        try:
            yield cluster
        except BaseException:
            for name in cluster.hosts:
                if cluster.log(name).exists():
                    print(f"--- {name}\n{cluster.log(name).read_text()[-3000:]}")
            raise
