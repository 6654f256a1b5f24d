"""The ways to install a cluster."""

import asyncio
import base64
import importlib
import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.simulation.cluster.hosts import AGENT, Host, Service
from tests.simulation.cluster.program import lictor
from tests.simulation.system.kernel import KERNEL

SERVERS_NAME = "servers.example"
"""A DNS name for the current servers."""


def start_agent(host: Host, command: Callable[[Host], str]) -> None:
    """Enable an agent whose command line follows from the host that runs it, like a unit's with ``%H``."""
    host.services.enable(AGENT, Service(lambda: lictor(command(KERNEL.machine).split())))


class Installation(ABC):
    def __init__(self, servers: int) -> None:
        self.servers = servers
        self.token = ""

    @abstractmethod
    def bootstrap(self, host: Host) -> None: ...

    @abstractmethod
    def join(self, host: Host, sponsor: Host) -> None: ...

    def restore(self, host: Host, backup: Path) -> None:
        """Restore a backup into an empty cluster."""
        host.run(f"snapshot restore -foreign {backup}")

    def copy(self, host: Host, backup: Path) -> None:
        """Restore a backup on a spare host, which does not look for other servers."""
        raise NotImplementedError

    def offline_flags(self, host: Host) -> str:
        """Return the flags with which a command finds the data of a stopped server."""
        return f"-config {host.directory}/cluster.toml -node {host.name}"

    def create_image(self, sponsor: Host) -> None:  # noqa: B027
        """Prepare what all servers of an autoscaling group get."""

    def launch(self, host: Host, sponsor: Host) -> None:
        """Start a server from the last image."""
        self.join(host, sponsor)

    def redirect(self, host: Host, servers: list[Host]) -> None:  # noqa: B027
        """Do what the manual asks for on a host that knows no current server: with a DNS name, nothing."""

    def replace_address(self, host: Host, old: str, new: str) -> None:  # noqa: B027
        """Do what the manual asks for on a host when some host has moved: usually nothing."""


class Setup(Installation):
    """``lictor setup``, as in the installation guide: join tokens and ACLs."""

    def bootstrap(self, host: Host) -> None:
        host.run(f"setup server -recovery-file {KERNEL.directory}/recovery.key")
        host.is_set_up = True
        host.token = (host.directory / "tokens/management").read_text().strip()
        self.token = host.put("acl/token", {"Policies": [{"Name": "global-management"}]})["SecretID"]
        host.token = self.token

    def rebuild(self, host: Host, backup: Path) -> None:
        host.run(f"setup server -restore {backup} -recovery-file {KERNEL.directory}/recovery.key")
        host.is_set_up = True
        host.token = self.token

    def restore(self, host: Host, backup: Path) -> None:
        host.run(f"snapshot restore -foreign -recovery-file {KERNEL.directory}/recovery.key {backup}")
        host.run("setup server")

    def copy(self, host: Host, backup: Path) -> None:
        self.rebuild(host, backup)

    def join(self, host: Host, sponsor: Host) -> None:
        self._set_up(host, f"-token-file {self._join_token(host, sponsor)}")

    def redirect(self, host: Host, servers: list[Host]) -> None:
        if addresses := [f"-join {server.address}:8300" for server in servers if server is not host]:
            self._set_up(host, " ".join(addresses))

    def _set_up(self, host: Host, flags: str) -> None:
        host.run(f"setup join {flags}", as_root=True)
        host.is_set_up = True
        host.token = self.token

    def create_image(self, sponsor: Host) -> None:
        token = sponsor.run(f"join-token create -role server -ttl never -join {SERVERS_NAME}:8300")
        Path(KERNEL.directory, "image.token").write_text(token)

    def launch(self, host: Host, sponsor: Host) -> None:
        self._set_up(host, f"-token-file {KERNEL.directory}/image.token")

    def rejoin(self, host: Host, sponsor: Host) -> None:
        self._set_up(host, f"-rejoin -token-file {self._join_token(host, sponsor)}")

    def _join_token(self, host: Host, sponsor: Host) -> Path:
        file = Path(KERNEL.directory, f"{host.directory.name}.token")
        flags = "-role server" if host.is_server else "-services web,api"
        file.write_text(sponsor.run(f"join-token create {flags}"))
        return file


class TokenFlag(Setup):
    """``lictor agent -token-file``, as in containers."""

    def join(self, host: Host, sponsor: Host) -> None:
        start_agent(host, partial(self._command, self._join_token(host, sponsor)))
        host.token = self.token

    def redirect(self, host: Host, servers: list[Host]) -> None:
        """Its command line has a DNS name."""

    def _command(self, token: Path, host: Host) -> str:
        return f"agent -token-file {token} -data-dir {host.directory} -retry-join {SERVERS_NAME}"


class Kubernetes(TokenFlag):
    """The chart's command for a node's agent. There is no API server, so it watches no pods."""

    def _command(self, token: Path, host: Host) -> str:
        importlib.import_module("node.processes.kubernetes.agent")._watch_pods = lambda agent: asyncio.Event().wait()
        cluster, _, name = host.name.partition("-")
        os.environ.update(NODE_NAME=name, NODE_IP=host.address)
        command = f"kubernetes agent -cluster {cluster} -data-dir {host.directory} -token-file {token}"
        return f"{command} -join {SERVERS_NAME}:8300 -set http_port=8500 -set http_socket="


class Handwritten(Installation):
    """A ``cluster.toml`` and certificates from ``lictor tls``, for one server and its client agents."""

    def bootstrap(self, host: Host) -> None:
        host.run(f"tls ca create -dir {host.directory}/tls")
        self.join(host, host)

    def join(self, host: Host, sponsor: Host) -> None:
        role = "server" if host.is_server else "client"
        if not (host.directory / "tls" / f"{host.name}.pem").exists():
            sponsor.run(f"tls cert create -dir {sponsor.directory}/tls -node {host.name} -role {role}")
        if host is not sponsor:
            shutil.copytree(sponsor.directory / "tls", host.directory / "tls", dirs_exist_ok=True)
        (host.directory / "cluster.toml").write_text(
            f'[cluster]\ndata_dir = "data"\ntls_dir = "tls"\n[join]\nretry_join = ["{SERVERS_NAME}"]\n'
            f'[nodes.{host.name}]\nrole = "{role}"\nbind_address = "{host.address}"\n'
        )
        start_agent(host, unit_command)

    def replace_address(self, host: Host, old: str, new: str) -> None:
        file = host.directory / "cluster.toml"
        file.write_text(file.read_text().replace(old, new))


def unit_command(host: Host) -> str:
    """Return what the package's unit runs."""
    return f"agent -config {host.directory}/cluster.toml -node {host.name}"


class ConsulFlags(Installation):
    """``lictor agent`` with Consul's flags: an ``encrypt`` key, and ``retry_join`` with a DNS name."""

    def __init__(self, servers: int) -> None:
        super().__init__(servers)
        self._key = base64.b64encode(os.urandom(32)).decode()

    def bootstrap(self, host: Host) -> None:
        self._start(host, f"-server -bootstrap-expect {self.servers}")

    def join(self, host: Host, sponsor: Host) -> None:
        if not host.is_server:
            self._start(host, "")
        elif self.servers == 1:  # only one server may have -bootstrap-expect 1
            self._start(host, "-server")
        else:
            self.bootstrap(host)

    def copy(self, host: Host, backup: Path) -> None:
        start_agent(host, lambda _: f"agent -server -bootstrap -data-dir {host.directory}/data -encrypt {self._key}")
        self.restore(host, backup)

    def offline_flags(self, host: Host) -> str:
        return f"-config {host.directory}/data/cluster.toml -node {host.name}"

    def _start(self, host: Host, role: str) -> None:
        flags = f"-encrypt {self._key} -retry-join {SERVERS_NAME}"
        start_agent(host, lambda machine: f"agent {role} -data-dir {machine.directory}/data {flags}")


WAYS = {way.__name__: way for way in (Handwritten, Setup, TokenFlag, ConsulFlags, Kubernetes)}
