"""The nodes, services and instances of a mesh."""

import shlex
import subprocess
from collections.abc import Sequence
from typing import Any, override

from pytest_lictor.endpoint import Endpoint, Response
from pytest_lictor.faults import Fault, Faults
from pytest_lictor.program import MeshError


def words_of(command: Sequence[object]) -> list[str]:
    """Return a command's arguments. A single string is split as a shell would split it."""
    return shlex.split(str(command[0])) if len(command) == 1 else list(map(str, command))


class Member:
    """One or more processes. Each method returns once it has taken effect, or raises `MeshError`."""

    def __init__(self, faults: Faults, name: str, processes: Sequence[str]) -> None:
        self.name = name
        self._faults = faults
        self._processes = processes

    @override
    def __str__(self) -> str:
        return self.name

    @override
    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def kill(self) -> Fault:
        """Kill it with SIGKILL, as a power failure would."""
        return self._faults.signal("kill", self._processes)

    def stop(self) -> Fault:
        """Stop it gracefully with SIGTERM, as a deploy would."""
        return self._faults.signal("stop", self._processes)

    def pause(self) -> Fault:
        """Freeze it with SIGSTOP. Its connections stay open."""
        return self._faults.signal("pause", self._processes)

    def partition(self) -> Fault:
        """Black-hole its calls to and from all services."""
        return self._faults.between(f"partition {self}", [("*", self.name), (self.name, "*")], "-blackhole")

    def start(self) -> None:
        """Bring it back after `kill`, `stop` or `pause`."""
        self._faults.timeline.add(f"start {self}")
        self._faults.revive(self._processes)

    resume = start

    def restart(self) -> None:
        """Stop and start it, one process at a time."""
        self._faults.timeline.add(f"restart {self}")
        self._faults.cluster("restart", *self._processes)

    @property
    def is_running(self) -> bool:
        """Whether none of its processes is down or paused."""
        return all(
            row["state"] == "running" for row in self._faults.program.status() if row["name"] in self._processes
        )

    def logs(self) -> str:
        """Return its output so far."""
        files = (self._faults.program.directory / "logs" / f"{name}.log" for name in self._processes)
        return "".join(file.read_text(errors="replace") for file in files if file.exists())


class Node(Member):
    """A server or a client agent."""

    def __init__(self, faults: Faults, status: dict[str, Any]) -> None:
        super().__init__(faults, status["name"], [status["name"]])
        token = faults.program.token
        self.is_server: bool = status["role"] == "server"
        self.api = Endpoint.parse(status["http"], {"X-Consul-Token": token} if token else {})
        """Its HTTP API."""

    @override
    def kill(self, *, host: bool = False) -> Fault:
        """Kill its agent with SIGKILL. With ``host``, also kill the sidecars, gateways and apps on it."""
        return self._faults.signal("kill", self._processes, host=host)

    @override
    def stop(self, *, host: bool = False) -> Fault:
        """Stop its agent gracefully, or with ``host`` everything on it."""
        return self._faults.signal("stop", self._processes, host=host)

    @override
    def pause(self, *, host: bool = False) -> Fault:
        """Freeze its agent with SIGSTOP, or with ``host`` everything on it."""
        return self._faults.signal("pause", self._processes, host=host)

    @override
    def partition(self, *, host: bool = False) -> Fault:
        """Cut its agent off from the nodes that are not partitioned. The test can still reach it.

        The calls of its services continue. With ``host``, no call crosses the partition either.
        """
        return self._faults.partition_nodes([self.name], host=host)

    def slow_disk(self, seconds: float) -> Fault:
        """Make each sync of a server's Raft log take this much longer."""
        return self._faults.slow_down(f"slow disk of {self}", self.name, {"-disk": f"{seconds:f}"})

    def slow_link(self, *, bandwidth: str = "", seconds: float = 0.0) -> Fault:
        """Limit a server's Raft links to a bandwidth such as ``"10mbit"``, or add latency in each direction."""
        flags = {"-bandwidth": bandwidth, "-delay": f"{seconds:f}" if seconds else ""}
        given = {flag: value for flag, value in flags.items() if value}
        if not given:
            raise MeshError("slow_link needs bandwidth, seconds or both")
        return self._faults.slow_down(f"slow links of {self}", self.name, given)

    def run(self, *command: object, input: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a ``lictor`` command against this node, such as ``run("kv get color")``."""
        __tracebackhide__ = True
        return self._faults.program.run(*words_of(command), node=str(self.api), input=input, check=check)


class App(Member):
    """What services and instances share. The addresses of a service are those of its first instance."""

    def __init__(self, faults: Faults, name: str, statuses: Sequence[dict[str, Any]]) -> None:
        super().__init__(faults, name, [status["name"] for status in statuses])
        self._service: str = statuses[0]["service"]
        self._port: int = statuses[0]["port"]
        self.upstreams = {name: Endpoint.parse(address) for name, address in statuses[0]["upstreams"].items()}

    @property
    def endpoint(self) -> Endpoint:
        """The app's own address. Calls to it do not pass through the mesh."""
        if not self._port:
            raise MeshError(f"{self} has no port")
        return Endpoint("127.0.0.1", self._port, observe=self._faults.observer_of(self._service))

    def url(self, path: str = "/") -> str:
        """Return the URL of a path at `endpoint`."""
        return self.endpoint.url(path)

    def get(self, path: str = "/", *, timeout: float = 10) -> Response:
        """Send a GET request to `endpoint`."""
        return self.endpoint.get(path, timeout=timeout)

    def upstream(self, name: Service | str) -> Endpoint:
        """Return the address at which it calls an upstream. A test that connects to it calls as this service."""
        if str(name) not in self.upstreams:
            raise MeshError(f"{name} is not among the upstreams of {self}: {list(self.upstreams)}")
        return self.upstreams[str(name)]


class Instance(App):
    """One replica: an app with its sidecar, or a gateway."""

    def __init__(self, faults: Faults, status: dict[str, Any], node: Node) -> None:
        super().__init__(faults, status["name"], [status])
        self.node = node


class Service(App):
    """All replicas of a service."""

    def __init__(self, faults: Faults, statuses: Sequence[dict[str, Any]], nodes: dict[str, Node]) -> None:
        super().__init__(faults, statuses[0]["service"], statuses)
        self.instances = [Instance(faults, status, nodes[status["node"]]) for status in statuses]
