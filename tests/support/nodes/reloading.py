"""One server with a Consul configuration that a test edits and reloads."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from cli.api.client import Api
from node.security.tls import certificates
from raftstate.model.values.input_warnings import WARNING_HEADER
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.shared_secret import holds

PORTS = ("http", "server", "serf_lan", "https", "grpc_tls")


class Reloaded(NamedTuple):
    """What a reload reports."""

    applied: list[str]
    need_restart: list[str]
    warnings: str


class Authority:
    """A CA in a directory."""

    def __init__(self, directory: Path) -> None:
        self._files = certificates.create_node_ca(directory)
        self.file = self._files.ca

    def issue(self, name: str) -> tuple[Path, Path]:
        """Return the files of a new certificate and its key."""
        certificate, key = certificates.issue_named_cert(self.file, self._files.ca_key, name, [name], 1)
        return certificates.write_pair(self._files, name, key, certificate)


class ReloadingServer:
    """The node ``one``. HTTPS and gRPC are closed unless the configuration has their `ports`."""

    def __init__(self, directory: Path, token: str = "") -> None:
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        self.api = Api(f"127.0.0.1:{self.ports['http']}", token=token, wait_s=PATIENCE_S)
        self.log = directory / "agent.log"
        self._file = directory / "agent.json"
        self._data_dir = directory / "data"

    def configure(self, config: dict[str, Any]) -> None:
        ports = {name: self.ports[name] for name in ("http", "server", "serf_lan")} | {"dns": -1}
        base = {"node_name": "one", "server": True, "bootstrap": True, "bind_addr": "127.0.0.1"}
        paths_and_ports = {"data_dir": str(self._data_dir), "ports": ports | config.get("ports", {})}
        self._file.write_text(json.dumps(base | config | paths_and_ports))

    @contextmanager
    def running(self, config: dict[str, Any]) -> Iterator[None]:
        """Run it, from when it is ready until the end of the block."""
        self.configure(config)
        with AgentProcess(self.log, f"-config-file={self._file}"):
            holds(lambda: self.api.get("/v1/status/ready"))
            yield

    def reload(self, config: dict[str, Any] | None = None) -> Reloaded:
        if config is not None:
            self.configure(config)
        return reload(self.api)


def reload(api: Api) -> Reloaded:
    """Reload an agent. Raises UserFacingError."""
    headers = api.put("/v1/agent/reload").headers
    applied, need_restart = (headers.get(name) or "" for name in ("X-Lictor-Applied", "X-Lictor-Need-Restart"))
    warnings = "\n".join(headers.get_all(WARNING_HEADER))
    return Reloaded(applied.replace(",", "").split(), need_restart.replace(",", "").split(), warnings)
