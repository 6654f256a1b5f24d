"""A host: its power switch, its service manager, and ways to run commands and API requests on it."""

import http.client
import json
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tests.simulation.cluster.program import lictor
from tests.simulation.system import disk
from tests.simulation.system.kernel import KERNEL, Machine, Process, sleep
from tests.simulation.system.network import NETWORK

AGENT = "lictor-agent"
RESTART_S = 2.0
STOP_S = 40.0
COMMAND_S = 120.0
REQUEST_S = 10.0
WATCH_S = 600


class Failed(Exception):
    """A command, a request or a check did not succeed. It may when it is tried again."""


class Interrupted(Failed):
    """The operator has killed a command."""


@dataclass(eq=False)
class Fault:
    name: str
    host: Host
    duration_s: float | None
    """None if it lasts until it is healed."""
    healed: threading.Event = field(default_factory=threading.Event)


@dataclass
class Service:
    main: Callable[[], int | None]
    environment: Mapping[str, str] = field(default_factory=dict)
    process: Process | None = None


class ServiceManager:
    """Like systemd, it starts services at boot and after they fail. ``lictor setup`` uses it as its supervisor."""

    note = ""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.enabled: dict[str, Service] = {}

    def enable(self, name: str, service: Service) -> None:
        if name not in self.enabled:
            self.enabled[name] = service
            self._launch(name, service)

    def disable(self, name: str) -> Service | None:
        """Stop a service gracefully, and return it."""
        service = self.enabled.pop(name, None)
        if service is not None and service.process is not None:
            service.process.send_signal(signal.SIGTERM)
            service.process.wait(STOP_S)
            service.process.send_signal(signal.SIGKILL)
        return service

    def pid_of(self, name: str) -> int:
        """Return 0 unless a service is enabled and running."""
        process = self.enabled[name].process if name in self.enabled else None
        return process.pid if process is not None and process.is_running else 0

    def boot(self) -> None:
        for name, service in self.enabled.items():
            self._launch(name, service)

    def _launch(self, name: str, service: Service) -> None:
        if self._host.is_on:
            service.process = self._host.spawn(name, service.main, service.environment)
            self._host.spawn("init", partial(self._supervise, name, service, service.process))

    def _supervise(self, name: str, service: Service, process: Process) -> None:
        process.wait()
        KERNEL.record(f"{name} has exited with {process.exit_code}: {process.stderr.getvalue().splitlines()[-1:]}")
        sleep(RESTART_S)
        if process.exit_code and self.enabled.get(name) is service and service.process is process:
            self._launch(name, service)

    # The interface of `node.host.units.Supervisor`

    def start(self, unit: Any, *, restart: bool = False) -> None:
        if restart:
            self.stop(unit)
        self.enable(unit.name, Service(partial(lictor, unit.arguments), unit.environment))

    def reload(self, unit: Any) -> None:
        self.start(unit, restart=True)

    def stop(self, unit: Any) -> None:
        self.disable(unit.name)

    def failure(self, unit: Any) -> str:
        return ""

    def log_of(self, unit: Any) -> str:
        return "the history"


class Host(Machine):
    def __init__(
        self, name: str, address: str, directory: Path, interruptions: list[float], *, is_server: bool
    ) -> None:
        super().__init__(name, address)
        self.directory = directory
        self.is_server = is_server
        self.is_set_up = False
        """Whether ``lictor setup`` has run here, so that root's commands need no token."""
        self.is_leaving = False
        self.is_retired = False
        self.faults: list[Fault] = []
        """Includes those that have ended."""
        self._interruptions = interruptions
        self.token = ""
        """The ACL token for the operator's commands and the clients' requests."""
        self.services = ServiceManager(self)
        directory.mkdir(mode=0o700)
        NETWORK.machines[address] = self

    def power_off(self) -> None:
        self.is_on = False
        for process in list(self.processes):
            process.send_signal(signal.SIGKILL)
        disk.lose_unsynced(self)

    def power_on(self) -> None:
        if not self.is_on and not self.is_retired:
            self.is_on = True
            self.booted_at = KERNEL.now - 30
            self.services.boot()

    def spawn(self, name: str, main: Callable[[], Any], environment: Mapping[str, str] | None = None) -> Process:
        if not self.is_on:
            raise Failed(f"{self.name} is off")
        return Process(self, name, main, {"LICTOR_DATA_DIR": str(self.directory), **(environment or {})})

    def execute(self, arguments: Sequence[str], *, as_root: bool = False, timeout_s: float = COMMAND_S) -> Process:
        """Run ``lictor``, and return its process once that has ended.

        On a host that was set up, it gets no token if that is a server, or with ``as_root``.
        """
        needs_token = self.token and not (self.is_set_up and (self.is_server or as_root))
        environment = {"LICTOR_HTTP_TOKEN": self.token} if needs_token else {}
        process = self.spawn("lictor", partial(lictor, arguments), environment)
        process.wait(timeout_s)
        process.send_signal(signal.SIGKILL)
        return process

    def run(self, command: str, *, as_root: bool = False) -> str:
        """Run ``lictor``, and return its output. Raises Failed."""
        KERNEL.record(f"{self.name}$ lictor {command}")
        timeout_s = self._interruptions[0] if self._interruptions else COMMAND_S
        process = self.execute(command.split(), as_root=as_root, timeout_s=timeout_s)
        if self._interruptions and process.exit_code == -signal.SIGKILL:
            self._interruptions.clear()
            KERNEL.record(f"the command is interrupted after {timeout_s:.3f} s")
            raise Interrupted(f"`lictor {command}` was interrupted on {self.name}")
        if process.exit_code:
            output = process.stderr.getvalue() or process.stdout.getvalue()
            KERNEL.record(f"exit code {process.exit_code}: {output.strip()}")
            raise Failed(f"`lictor {command}` fails on {self.name}: {output.strip()}")
        return process.stdout.getvalue()

    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function in a process on this host. Raises Failed, also for its I/O errors."""
        results = []

        def main() -> None:
            try:
                results.append(function())
            except (Failed, OSError, http.client.HTTPException) as error:
                print(error, end="")

        process = self.spawn("client", main)
        process.wait()
        if not results:
            raise Failed(f"{self.name}: {process.stdout.getvalue() or 'it lost power'}")
        return results[0]

    def get(self, path: str) -> Any:
        """Return the response of this host's agent, or None for a 404. Raises Failed."""
        return self.call(partial(self._request, "GET", path, None))

    def put(self, path: str, body: object = None) -> Any:
        return self.call(partial(self._request, "PUT", path, body))

    def delete(self, path: str) -> Any:
        return self.call(partial(self._request, "DELETE", path, None))

    def watch(self, path: str, index: int, headers: Mapping[str, str] | None = None) -> tuple[int, Any]:
        """Run a blocking query, and return its index and result. Raises Failed."""
        query = f"{path}&index={index}&wait={WATCH_S}s"
        return self.call(partial(self._exchange, "GET", query, None, 2 * WATCH_S, headers))

    def request(self, method: str, path: str, body: object, headers: Mapping[str, str]) -> Any:
        """Like `get` and `put`, with other headers."""
        return self.call(partial(self._exchange, method, path, body, REQUEST_S, headers))[1]

    def _request(self, method: str, path: str, body: object) -> Any:
        return self._exchange(method, path, body, REQUEST_S)[1]

    def _exchange(
        self, method: str, path: str, body: object, timeout_s: float, headers: Mapping[str, str] | None = None
    ) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=timeout_s)
        content = None if body is None else json.dumps(body)
        connection.request(method, f"/v1/{path}", content, {"X-Consul-Token": self.token, **(headers or {})})
        try:
            response = connection.getresponse()
        except TimeoutError:
            raise Failed(f"{method} /v1/{path} gets no response") from None
        text = response.read().decode()
        index = int(response.getheader("X-Consul-Index", "0"))
        if response.status == 404 and method == "GET":
            return index, None
        if response.status != 200:
            raise Failed(f"{method} /v1/{path} returns {response.status}: {text.strip()}")
        return index, json.loads(text or "null")
