"""Runs Consul or Lictor with the same configuration."""

import json
import os
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support.nodes.dev_agent import running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

NODE = "node-1"


class Agent:
    """A single server, which keeps its data across a restart."""

    def __init__(self, program: Sequence[str], directory: Path) -> None:
        self.program = tuple(program)
        self.directory = directory
        http, dns, server, serf, grpc = free_ports(5)
        self.ports = {"http": http, "dns": dns, "server": server, "serf_lan": serf, "serf_wan": -1, "grpc": grpc}
        self.address = f"127.0.0.1:{http}"
        self.environment = {**os.environ, "CONSUL_HTTP_ADDR": self.address, "CONSUL_GRPC_ADDR": f"127.0.0.1:{grpc}"}
        """For the commands that use this agent."""
        self.log = directory / "agent.log"
        self._file = directory / "agent.json"
        self._process = ExitStack()

    def configure(self, config: Mapping[str, Any]) -> None:
        """Write the configuration file. ``config`` replaces top-level keys."""
        base = {
            "node_name": NODE,
            "server": True,
            "bootstrap": True,
            "data_dir": str(self.directory / "data"),
            "bind_addr": "127.0.0.1",
            "ports": self.ports,
            "connect": {"enabled": True},
            "performance": {"raft_multiplier": 1},
            "disable_update_check": True,
        }
        self._file.write_text(json.dumps({**base, **config}))

    def start(self) -> None:
        """Start the agent, and wait until it has registered itself."""
        self._process.enter_context(running(*self.program, "agent", "-config-file", str(self._file), log=self.log))
        wait_until(self._is_ready, what="the agent's start", explain=self.log.read_text, ignoring=(OSError,))

    def stop(self) -> None:
        self._process.close()

    def reload(self, config: Mapping[str, Any]) -> None:
        self.configure(config)
        self.call("PUT", "agent/reload")

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Call ``/v1/PATH``, and return the JSON of the response. Raises OSError, also for a status of failure."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}/v1/{path}", data, method=method)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(f"{method} {path}: {error.code} {error.read().decode()}") from None

    def _is_ready(self) -> bool:
        return bool(self.call("GET", "health/service/consul?passing&consistent"))


@contextmanager
def agent(program: Sequence[str], directory: Path, config: Mapping[str, Any]) -> Iterator[Agent]:
    """Run an agent until the block exits."""
    started = Agent(program, directory)
    started.configure(config)
    try:
        started.start()
        yield started
    finally:
        started.stop()
