"""Services with real sidecars: ``web`` calls ``api``, whose instances respond with their IDs."""

import itertools
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from tests.simulation.cluster.hosts import Host, Service
from tests.simulation.cluster.program import lictor
from tests.simulation.cluster.verdict import require

UPSTREAM_PORTS = {"web": 7000, "billing": 7001}
"""The services that call ``api``, and their local ports for that."""
IDLE_TIMEOUT_S = 10.0
CALLS_PER_INSTANCE = 6


class Instance(NamedTuple):
    host: Host
    service: str
    number: int

    @property
    def id(self) -> str:
        return f"{self.service}-{self.number}"

    @property
    def port(self) -> int:
        return 9000 + self.number

    @property
    def sidecar(self) -> str:
        return f"lictor-sidecar@{self.id}"

    @property
    def has_http_check(self) -> bool:
        return self.service == "api" and self.number % 2 == 1


class Mesh:
    def __init__(self) -> None:
        self.is_allowed = True
        """Whether the intention lets ``web`` call ``api``."""
        self.revision = 0
        """Changes whenever the proxies may get another intention."""
        self.is_changing = False
        self.broken: list[Instance] = []
        """Their applications have exited, or fail their health checks."""
        self._instances: list[Instance] = []
        self._numbers = itertools.count(1)

    def instances(self, service: str) -> list[Instance]:
        return [item for item in self._instances if item.service == service and not item.host.is_retired]

    def live_instances(self, service: str) -> list[Instance]:
        return [item for item in self.instances(service) if item.host.is_on and item not in self.broken]

    def new_instance(self, host: Host, service: str) -> Instance:
        self._instances.append(Instance(host, service, next(self._numbers)))
        return self._instances[-1]

    def deploy(self, instance: Instance) -> None:
        self.start_application(instance)
        if instance.host.is_set_up:
            _add(instance)
        else:
            _register(instance)

    def undeploy(self, instance: Instance) -> None:
        host = instance.host
        if (host.directory / "tokens/instance" / instance.id).exists():
            host.run(f"services remove {instance.id}", as_root=True)
        else:
            host.services.disable(instance.sidecar)
            if instance.id in host.get("agent/services"):
                host.put(f"agent/service/deregister/{instance.id}")
        host.services.disable(instance.id)
        self._instances.remove(instance)

    def start_application(self, instance: Instance) -> None:
        if instance in self.broken:
            self.broken.remove(instance)
        instance.host.services.enable(instance.id, Service(partial(self._serve, instance)))

    def break_application(self, instance: Instance) -> None:
        """An application with an HTTP check fails only that, so that its callers cannot notice by themselves."""
        self.broken.append(instance)
        if not instance.has_http_check:
            instance.host.services.disable(instance.id)

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Nothing is known about the intention while this lasts."""
        was_changing = self.is_changing
        self.revision += 1
        self.is_changing = True
        yield
        self.revision += 1
        self.is_changing = was_changing

    def write_intention(self, host: Host) -> None:
        source = {"Name": "web", "Action": "allow" if self.is_allowed else "deny"}
        host.put("config", {"Kind": "service-intentions", "Name": "api", "Sources": [source]})

    def prefer_default_policy(self, host: Host) -> None:
        """Like `write_intention`, but delete the intention if the default policy has the same effect."""
        policy = host.get("agent/self")["DebugConfig"]["DefaultIntentionPolicy"]
        if policy == ("allow" if self.is_allowed else "deny"):
            host.delete("config/service-intentions/api")
        else:
            self.write_intention(host)

    def expected_responses(self) -> list[str]:
        return sorted(item.id for item in self.live_instances("api")) if self.is_allowed else [""]

    def require_catalog(self, host: Host) -> None:
        for service in ("web", "api"):
            expected = sorted((item.host.name, item.id) for item in self.live_instances(service))
            rows = host.get(f"health/service/{service}?stale&passing")
            listed = sorted((row["Node"]["Node"], row["Service"]["ID"]) for row in rows)
            require(listed == expected, f"{host.name} lists the healthy instances {listed}, not {expected}")

    def require_calls(self) -> None:
        """Require that calls reach every live instance and never fail, or that all are denied."""
        expected = self.expected_responses()
        count = CALLS_PER_INSTANCE * len(self.instances("api"))
        for caller in self.live_instances("web"):
            reached = caller.host.call(lambda: sorted({call() for _ in range(count)}))
            require(reached == expected, f"the calls of {caller.id} reach {reached}, not {expected}")

    def _serve(self, instance: Instance) -> None:
        listener = socket.create_server(("127.0.0.1", instance.port))
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=self._respond, args=(connection, instance), daemon=True).start()

    def _respond(self, connection: socket.socket, instance: Instance) -> None:
        connection.settimeout(IDLE_TIMEOUT_S)
        with connection, suppress(OSError):
            while request := connection.recv(1000):
                if request.startswith(b"GET /health"):
                    status = 503 if instance in self.broken else 200
                    connection.sendall(f"HTTP/1.1 {status} -\r\nContent-Length: 0\r\n\r\n".encode())
                else:
                    connection.sendall(instance.id.encode())


def _add(instance: Instance) -> None:
    """Follow the installation guide."""
    flags = f"-id {instance.id} -port {instance.port}"
    if instance.has_http_check:
        flags += " -check-http /health"
    if instance.service in UPSTREAM_PORTS:
        flags += f" -upstream api:{UPSTREAM_PORTS[instance.service]}"
    instance.host.run(f"services add {instance.service} {flags}", as_root=True)


def _register(instance: Instance) -> None:
    """Use Consul's API, and start the sidecar separately."""
    host = instance.host
    port = UPSTREAM_PORTS.get(instance.service)
    upstreams = [{"DestinationName": "api", "LocalBindPort": port}] if port else []
    address = f"127.0.0.1:{instance.port}"
    check = {"HTTP": f"http://{address}/health"} if instance.has_http_check else {"TCP": address}
    definition = {
        "Name": instance.service,
        "ID": instance.id,
        "Port": instance.port,
        "Check": check | {"Interval": "5s"},
        "Connect": {"SidecarService": {"Port": 20000 + instance.number, "Proxy": {"Upstreams": upstreams}}},
    }
    host.put("agent/service/register", definition)
    sidecar = partial(lictor, ["connect", "-sidecar-for", instance.id])
    host.services.enable(instance.sidecar, Service(sidecar, {"LICTOR_HTTP_TOKEN": host.token}))


def call(service: str = "web") -> str:
    """Return the ID of the instance that responds; empty if the sidecar closes the connection."""
    address = ("127.0.0.1", UPSTREAM_PORTS[service])
    with socket.create_connection(address, timeout=5) as connection, suppress(ConnectionError):
        connection.sendall(b"hello")
        return connection.recv(100).decode()
    return ""
