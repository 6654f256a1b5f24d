"""Hosts that `lictor setup` sets up without systemd: a data directory each, on loopback."""

import os
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from cli.api.client import Api
from node.host.installation import LICTOR
from node.host.units import Background, Unit
from tests.support.ports import free_ports

SECURITY = Path(__file__).resolve().parents[3] / "docs" / "concepts" / "security.md"


class SetUpHost:
    """One host. Commands run in its home directory, and use its data directory."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        self.home, self.name, self.directory = home, home.name, home / "lictor"
        ports = free_ports(16)
        self.http_port = next(port for port in ports if port + 2 in ports)  # the second one is for xDS
        self.dns_port, self.rpc_port, *_ = (port for port in ports if port - self.http_port not in (0, 2))
        self.flags = f"-node {self.name} -http-port {self.http_port} -dns-port {self.dns_port}"
        self.transcript = ""
        self.program: Sequence[str] = LICTOR

    def shell(self, script: str, *, status: int = 0) -> str:
        """Run a script, and return its standard output and error."""
        done = subprocess.run(
            ["bash", "-ec", f'lictor() {{ {shlex.join(self.program)} "$@"; }}\n{script}'],
            cwd=self.home,
            env={**os.environ, "LICTOR_DATA_DIR": str(self.directory)},
            check=False,
            capture_output=True,
            text=True,
        )
        output = done.stdout + done.stderr
        assert done.returncode == status, f"{self.name}: {script}\n{output}"
        self.transcript += output
        return output

    def set_up_server(self, flags: str = "") -> str:
        return self.shell(f"lictor setup server {self.flags} -bind 127.0.0.1 -rpc-port {self.rpc_port} {flags}")

    def join(self, token_file: Path, *, server: bool = False, status: int = 0) -> str:
        flags = f"{self.flags} -rpc-port {self.rpc_port}" if server else self.flags
        return self.shell(f"lictor setup join {flags} -token-file {token_file}", status=status)

    def token(self, name: str) -> str:
        return (self.directory / "tokens" / name).read_text().strip()

    def api(self, token: str = "") -> Api:
        return Api(f"127.0.0.1:{self.http_port}", token=token)

    def stop(self) -> None:
        """Stop all of its processes, the agent last."""
        for file in sorted(self.directory.glob("run/*.pid"), reverse=True):
            Background(self.directory).stop(Unit(file.stem))


@contextmanager
def set_up_hosts(directory: Path, *names: str) -> Iterator[list[SetUpHost]]:
    """Yield empty hosts, and stop their processes afterwards."""
    hosts = [SetUpHost(directory / name) for name in names]
    try:
        yield hosts
    finally:
        for host in reversed(hosts):
            host.stop()


def follow(host: SetUpHost, title: str, block: int = 0) -> str:
    """Run a block of commands in a section of the security model page."""
    section = SECURITY.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    return host.shell(section.split("```sh\n")[1 + block].split("```")[0])
