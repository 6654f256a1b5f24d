"""A mesh with constant traffic goes through ordinary operations in random order: ``status -check`` never fails."""

import random
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from itertools import count

import pytest

from tests.support.apps import picky_app
from tests.support.diagnosis.shop import SEED
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

SERVERS = 3
SCANS = (b"", b"GET /.env HTTP/1.0\r\n\r\n", b"SSH-2.0-scanner\r\n", b"\x16\x03\x01\x00\x05hello", b"\x00" * 64)


@contextmanager
def repeating(action: Callable[[], None], interval_s: float) -> Iterator[None]:
    """Repeat an action in a thread."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(interval_s):
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class Operator:
    """Runs ``shop``, which the gateway ``edge`` and the service ``web`` call, and monitors the mesh."""

    def __init__(self, lictor: Mesh, stack: ExitStack) -> None:
        self.lictor, self.rng, self._numbers = lictor, random.Random(SEED), count(1)
        self.instances: dict[str, tuple[int, int]] = {}
        """The host and the application's port of each instance of ``shop``."""
        self.polls: list[tuple[str, int, str]] = []
        """The operation during which each poll ended, its exit code and its output."""
        self.failed_calls: list[tuple[str, int]] = []
        self.operation, api, (self.port,) = "", lictor.api(), free_ports(1)
        self.monitored = next(name for name in lictor.supervisor.servers if name != lictor.wait_leader())
        for entry in (
            {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
            {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": self.port}]},
            {
                "Kind": "http-route",
                "Name": "store",
                "Parents": [{"Name": "edge"}],
                "Rules": [{"Services": [{"Name": "shop"}]}],
            },
        ):
            api.put("/v1/config", entry)
        for source in ("edge", "web"):
            api.put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": source, "destination": "shop"})
        log = stack.enter_context((lictor.directory / "edge.log").open("w"))
        gateway = [sys.executable, "-m", "cli", "gateway", "edge"]
        stack.enter_context(running(gateway, env=lictor.environment(), stdout=log, stderr=log))
        self.add(0)
        self.add(1)
        lictor.stand("web", "web-1", upstreams="shop", host=1)
        for url in (f"http://127.0.0.1:{self.port}", f"http://{lictor.upstream('web-1', 'SHOP', host=1)}"):
            wait_until(lambda url=url: get(f"{url}/cart")[0] == 200)
            stack.enter_context(repeating(partial(self.call, url), 0.1))
        wait_until(lambda: api.get("/v1/mesh/status", {"fresh": ""}).json()["Healthy"])
        stack.enter_context(repeating(self.poll, 0.2))

    def call(self, url: str) -> None:
        status = 0
        with suppress(OSError, HTTPException):
            status = get(f"{url}/cart")[0]
        if status != 200:
            self.failed_calls.append((self.operation, status))

    def poll(self) -> None:
        address = self.lictor.supervisor.http_addr(self.monitored)
        result = self.lictor.lictor("status", "-check", "-http-addr", address, may_fail=True, quiet=True)
        self.polls.append((self.operation, result.returncode, result.stdout + result.stderr))

    def await_polls(self, number: int) -> None:
        wanted = len(self.polls) + number
        wait_until(lambda: len(self.polls) >= wanted, number * PATIENCE_S)

    def start(self, instance: str) -> None:
        host, port = self.instances[instance]
        command = ["env", f"PORT={port}", sys.executable, picky_app.__file__]
        check = {"HTTP": f"http://127.0.0.1:{port}/cart", "Interval": "1s"}
        row = {"Name": "shop", "ID": instance, "Port": port, "Check": check}
        self.lictor.api(host).put("/v1/agent/service/register", row)
        self.lictor.home(instance)
        self.lictor.sidecar(instance, host, ["-service-id", instance, "--", *command], {})
        self.await_serving()

    def await_serving(self) -> None:
        def serving() -> set[str]:
            rows = self.lictor.api().get("/v1/health/connect/shop", {"passing": ""}).json()
            return {row["Service"]["Proxy"]["DestinationServiceID"] for row in rows}

        wait_until(lambda: serving() == set(self.instances), explain=serving)

    def add(self, host: int) -> None:
        self.instances[instance := f"shop-{next(self._numbers)}"] = host, free_ports(1)[0]
        self.start(instance)

    def remove(self, instance: str) -> None:
        self.lictor.end_background(instance)
        host, _ = self.instances.pop(instance)
        if instance in self.lictor.api(host).get("/v1/agent/services").json():
            self.lictor.api(host).put(f"/v1/agent/service/deregister/{instance}")

    def restart_node(self, name: str) -> None:
        self.lictor.supervisor.stop([name])
        self.await_polls(1)
        self.lictor.revive()
        self.await_serving()

    def await_reconnection(self, log: str) -> None:
        """Until then, a caller misses a drain, and the application's exit can cut one of its calls."""
        path = self.lictor.directory / log
        wait_until(lambda: "reconnected to the agent" in path.read_text(), explain=path.read_text)

    # Operations

    def deploy(self) -> None:
        old = self.rng.choice(sorted(self.instances))
        self.add(self.instances[old][0])
        self.remove(old)

    def scale(self) -> None:
        self.add(self.rng.randrange(2))
        self.await_polls(1)
        self.remove(list(self.instances)[-1])

    def restart_app(self) -> None:
        self.lictor.end_background(instance := self.rng.choice(sorted(self.instances)))
        self.await_polls(1)
        self.start(instance)

    def restart_gateway_agent(self) -> None:
        self.restart_node("client-1")
        self.await_reconnection("edge.log")

    def restart_caller_agent(self) -> None:
        self.restart_node("client-2")
        self.await_reconnection("web-1/sidecar.log")

    def restart_server(self) -> None:
        """Restart the leader, unless it is the server that the monitor asks."""
        names = (self.lictor.wait_leader(), *self.lictor.supervisor.servers)
        self.restart_node(next(name for name in names if name != self.monitored))

    def rotate_ca(self) -> None:
        self.lictor.lictor("ca", "rotate")

    def scan(self) -> None:
        """Send what port scanners send to the gateway's listener and to the sidecars' mesh ports."""
        rows = self.lictor.api().get("/v1/health/connect/shop").json()
        ports = [self.port, *(row["Service"]["Port"] for row in rows)]

        def scan_once() -> None:
            for port in ports:
                with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1) as connection:
                    connection.sendall(self.rng.choice(SCANS))

        with repeating(scan_once, 0.05):
            self.await_polls(4)


def test_ordinary_operation_never_fails_the_check(lictor: Mesh) -> None:
    with ExitStack() as stack:
        it = Operator(lictor, stack)
        operations = [
            *(it.deploy, it.scale, it.restart_app, it.restart_gateway_agent, it.restart_caller_agent),
            *(it.restart_server, it.rotate_ca, it.scan),
        ]
        for operation in random.Random(SEED).sample(operations, len(operations)):
            it.operation = operation.__name__
            operation()
            it.await_polls(1)
        it.await_polls(2)
        failed = [f"during {name}, exit code {code}:\n{output}" for name, code, output in it.polls if code]
        assert not it.failed_calls, "the operations are graceful"
        assert not failed, f"{len(failed)} of {len(it.polls)} polls failed:\n" + "\n".join(failed)
        lictor.api().write("DELETE", "/v1/connect/intentions/exact", params={"source": "web", "destination": "shop"})
        wait_until(lambda: it.polls[-1][1] == 1, explain=lambda: "the monitor does notice a real problem")
