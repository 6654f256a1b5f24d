"""A server and a client agent of one product. The client's data directory has a disk of its own."""

import json
import signal
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.consul.differential.product import Connection
from tests.support.consul.life.disk import Disk
from tests.support.consul.life.steps import FREE, KILL, RELOAD, Step
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

SERVER = 1
CLIENT = 2
State = dict[str, dict[str, Any]]
"""The compared fields, by ``service ID`` or ``check ID``."""


class Site:
    """Each site has its own loopback ``network``, because the hosts of a cluster use the same ports."""

    def __init__(self, directory: Path, program: Sequence[str], network: int, *, needs_kill: bool = False) -> None:
        """Consul ``needs_kill``: it can miss SIGTERM just after its start, and it saves nothing when it stops."""
        self.directory = directory
        self.disk = Disk(directory / f"data{CLIENT}")
        self._program = program
        self._needs_kill = needs_kill
        self._log_start = 0
        self._network = network
        self._ports = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
        self._agents: dict[int, AgentProcess] = {}

    def start(self) -> None:
        self._start(SERVER)
        self._wait_for(lambda: self._call(SERVER, "GET", "catalog/service/consul")[1], "a leader")
        self._start(CLIENT)
        self._wait_for(lambda: self._call(SERVER, "GET", "catalog/node/host2")[1], "the join")

    def close(self) -> None:
        for agent in self._agents.values():
            agent.end(signal.SIGKILL)
        self.disk.close()

    def reset(self) -> None:
        """Remove what a life has left."""
        is_running = self._agents[CLIENT].process.poll() is None
        for step in (FREE, Step("edit", "service"), Step("edit", "check"), RELOAD if is_running else KILL):
            self.run(step)
        for name in self.agent_state():
            self.run(Step("put", name.replace(" ", "/deregister/")))

    def run(self, step: Step) -> int:
        """Return the status of the step's request, or 200 if it has none."""
        self.disk.top_up()
        match step.kind:
            case "put":
                return self._call(CLIENT, "PUT", f"agent/{step.target}", step.body)[0]
            case "reload":
                return self._call(CLIENT, "PUT", "agent/reload")[0]
            case "edit":
                self._write(CLIENT, step.target, step.body)
            case "restart" | "kill":
                self._agents[CLIENT].end(signal.SIGKILL if step == KILL or self._needs_kill else signal.SIGTERM)
                self._log_start += len(self.client_log())
                self._start(CLIENT)
            case "fill":
                self.disk.fill()
            case "free":
                self.disk.free()
        return 200

    def client_log(self) -> str:
        """Return what the client has logged since its last start."""
        return self._agents[CLIENT].log.read_text()[self._log_start :]

    def agent_state(self) -> State:
        services = self._call(CLIENT, "GET", "agent/services")[1]
        return _state(services, list(self._call(CLIENT, "GET", "agent/checks")[1].values()))

    def catalog_state(self) -> State:
        node = self._call(SERVER, "GET", "catalog/node/host2")[1] or {}
        return _state(node.get("Services") or {}, self._call(SERVER, "GET", "health/node/host2")[1])

    def _address(self, host: int) -> str:
        return f"127.0.{self._network}.{host}"

    def _write(self, host: int, name: str, content: dict[str, Any] | None) -> None:
        file = self.directory / f"config{host}" / f"{name}.json"
        file.parent.mkdir(parents=True, exist_ok=True)
        if content is None:
            file.unlink(missing_ok=True)
        else:
            file.write_text(json.dumps(content))

    def _start(self, host: int) -> None:
        config: dict[str, Any] = {
            "node_name": f"host{host}",
            "data_dir": str(self.directory / f"data{host}"),
            "bind_addr": self._address(host),
            "client_addr": self._address(host),
            "ports": self._ports | {"dns": -1, "serf_wan": -1},
            "encrypt": "A" * 43 + "=",
            "connect": {"enabled": True},
            "performance": {"raft_multiplier": 1},
            "disable_update_check": True,
            "leave_on_terminate": False,
        }
        if host == SERVER:
            config |= {"server": True, "bootstrap_expect": 1}
        else:
            config |= {"retry_join": [self._address(SERVER)], "retry_interval": "1s"}
        self._write(host, "agent", config)
        log = self.directory / f"log{host}"
        agent = AgentProcess(log, "-config-dir", str(self.directory / f"config{host}"), program=self._program)
        self._agents[host] = agent
        self._wait_for(lambda: agent.process.poll() is not None or self._call(host, "GET", "agent/self"), "the API")
        assert agent.process.poll() is None, f"the agent has exited:\n{log.read_text()[-2000:]}"

    def _wait_for(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, what=f"{what} in {self.directory}", ignoring=(OSError,))

    def _call(self, host: int, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Return the status, and the body of a successful response."""
        with closing(Connection(self._address(host), self._ports["http"], timeout=PATIENCE_S)) as connection:
            connection.ask(method, path, body, "")
            reply = connection.reply()
        return reply.status, reply.body if reply.status == 200 else None


def _state(services: dict[str, Any], checks: list[dict[str, Any]]) -> State:
    state: State = {f"service {id}": {"tags": row["Tags"]} for id, row in services.items()}
    for row in checks:
        fields = {"service": row["ServiceID"]}
        if row["Notes"] in ("api", "file"):  # a TTL check
            fields |= {"source": row["Notes"], "status": row["Status"]}
        if row["CheckID"] != "serfHealth":
            state[f"check {row['CheckID']}"] = fields
    return state
