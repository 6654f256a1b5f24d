"""No call succeeds that starts after a command has said that it is denied everywhere.

``db`` has a built-in sidecar on one host, and Envoy on another. The test calls both ports directly, with a
certificate of ``web``, so that no caller's health check hides a proxy that still accepts the calls.
"""

import os
import random
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.local.cluster.processes import RUNNING
from node.agent.proxy_config.leaf_keys import signed_by
from tests.support.apps.threads import serving
from tests.support.envoy.sidecars import GREETING, allow, need_envoy, tls_of
from tests.support.nodes.processes import Mesh, mesh
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

SEEDS = [int(seed) for seed in os.environ.get("LICTOR_SEEDS", "1").split(",")]
COMMANDS = {
    "denial": ("intentions", "create", "-replace", "-deny", "web", "db"),
    "deleted allow": ("intentions", "delete", "web", "db"),
    "revocation": ("identity", "revoke", "-service", "web"),
    "leaked root": ("ca", "rotate", "-leaked"),
}
FAULTS = (
    *((action, target) for target in ("agent", "server") for action in ("pause", "kill", "cut off")),
    ("pause", "sidecar"),
    ("kill", "sidecar"),
    ("leave", "host"),
    ("remove by force", "host"),
    ("drain", "instance"),
    ("drain without an agent", "instance"),
)
HOSTS = (0, 1)
CONNECT = (("-sidecar-for",), ("envoy", "-sidecar-for"))
REFUSALS = 10
"""How many calls each proxy must refuse after a confirmation."""


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(OSError):
            self.request.sendall(GREETING)
            self.request.recv(1)


class Caller(threading.Thread):
    """Calls one port, again and again."""

    def __init__(self, port: int, tls: ssl.SSLContext) -> None:
        super().__init__(daemon=True)
        self._port, self._tls = port, tls
        self.done = threading.Event()
        self.calls: list[tuple[float, bool]] = []
        """When each call started, and whether it succeeded."""

    def run(self) -> None:
        while not self.done.wait(0.03):
            started_at = time.monotonic()
            self.calls.append((started_at, self._call()))

    def _call(self) -> bool:
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", self._port), 2) as plain,
            self._tls.wrap_socket(plain) as connection,
        ):
            return connection.recv(100) == GREETING
        return False

    def since(self, moment: float) -> list[bool]:
        return [succeeded for started_at, succeeded in list(self.calls) if started_at > moment]


class Run:
    """One seeded sequence of changes and faults."""

    def __init__(self, stage: Mesh, seed: int, app_port: int) -> None:
        self.stage, self.cluster, self.random = stage, stage.supervisor, random.Random(seed)
        self.ports = free_ports(len(HOSTS))
        self.app_port = app_port
        for host in HOSTS:
            self.register(host)
            stage.home(f"db-{host}")
            self.start_sidecar(host)

    def register(self, host: int) -> None:
        sidecar = {"SidecarService": {"Port": self.ports[host]}}
        body = {"Name": "db", "ID": f"db-{host}", "Port": self.app_port, "Connect": sidecar}
        self.stage.api(host).put("/v1/agent/service/register", body)

    def ask_server(self, path: str) -> Any:
        return Api(self.cluster.http_addr(self.cluster.servers[0])).get(path).json()

    def remove(self, action: str, host: int) -> None:
        """Take an instance out of the catalog, while its proxy keeps running."""
        node = f"client-{host + 1}"
        if action == "leave":
            self.stage.api(host).put("/v1/agent/leave")
            wait_until(lambda: self.cluster.state(node) != RUNNING)
        elif action == "remove by force":
            self.cluster.kill(node)
            wait_until(lambda: self.lictor("force-leave", node)[0], equals=0)
        else:
            self.stage.api(host).put(f"/v1/agent/service/deregister/db-{host}")
        wait_until(lambda: all(row["Node"] != node for row in self.ask_server("/v1/catalog/connect/db")))
        if action == "drain without an agent":
            self.cluster.kill(node)
            wait_until(lambda: self.ask_server(f"/v1/health/node/{node}")[0]["Status"], equals="critical")

    def start_sidecar(self, host: int) -> None:
        self.stage.sidecar(f"db-{host}", host, [*CONNECT[host], f"db-{host}"], {})

    def processes(self, host: int) -> list[psutil.Process]:
        """Envoy is the child of a command."""
        parents = [psutil.Process(one.process.pid) for one in self.stage.backgrounds if one.name == f"db-{host}"]
        return [process for parent in parents for process in (parent, *parent.children(recursive=True))]

    def kill_sidecar(self, host: int) -> None:
        for process in self.processes(host):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self.stage.end_background(f"db-{host}")

    def inject(self, action: str, target: str, host: int) -> str:
        """Return the node that is affected, if any."""
        if target == "sidecar":
            for process in self.processes(host) if action == "pause" else ():
                process.suspend()
            if action == "kill":
                self.kill_sidecar(host)
            return ""
        if target in ("host", "instance"):
            self.remove(action, host)
            return ""
        node = self.stage.wait_leader() if target == "server" else f"client-{host + 1}"
        {"pause": self.cluster.pause, "kill": self.cluster.kill, "cut off": self.cut_off}[action](node)
        return node

    def cut_off(self, node: str) -> None:
        self.cluster.partition([node])

    def recover(self) -> None:
        self.cluster.heal()
        self.stage.revive()
        for host in HOSTS:
            if f"db-{host}" not in self.stage.api(host).get("/v1/agent/services").json():
                self.register(host)
            for process in self.processes(host):
                process.resume()
            if not self.processes(host):
                self.start_sidecar(host)

    def restart_from_cache(self, host: int) -> None:
        """Restart a whole host while it reaches no server."""
        node = f"client-{host + 1}"
        self.cluster.kill(node)
        self.kill_sidecar(host)
        self.cut_off(node)
        self.cluster.start([node])
        wait_until(lambda: self.stage.api(host, 0).get("/v1/agent/services"), ignoring=(UserFacingError,))
        self.start_sidecar(host)

    def lictor(self, *words: str, avoiding: str = "") -> tuple[int, str]:
        server = next(name for name in self.cluster.servers if name != avoiding)
        result = self.stage.lictor(*words, "-http-addr", self.cluster.http_addr(server), may_fail=True)
        return result.returncode, result.stdout + result.stderr

    def narrow(self, change: str, faulty_node: str) -> bool:
        """Run a change's command. Return whether it says that the change is in force."""
        within = "-confirm-within=6s" if change == "leaked root" else "-confirm-within=3s"
        code, output = self.lictor(*COMMANDS[change], within, "-wait=60s", avoiding=faulty_node)
        assert code in (0, 7), output
        return code == 0 and "cannot confirm" not in output

    def confirm(self, change: str) -> None:
        """Wait until a command says that the change is in force."""
        if change == "leaked root":
            wait_until(lambda: len(self.stage.api().get("/v1/connect/ca/roots").json()["Roots"]) == 1)
            params = {"subject": "roots", "wait": "5s"}
            report = lambda: self.stage.api().get("/v1/connect/enforcement", params, blocking_wait_s=5).json()  # noqa: E731
            wait_until(lambda: report()["Verdict"], equals="enforced")
            return
        scope = "-revocations" if change == "revocation" else "db"
        wait_until(lambda: self.lictor("intentions", "confirm", scope)[1].endswith("Enforced on 2 proxies\n"))

    @contextmanager
    def calling(self) -> Iterator[list[Caller]]:
        """Allow the calls, and yield once both proxies accept them."""
        allow(self.stage, "web", "db")
        revocation = {"kind": "service", "value": "web"}
        self.stage.api().write("DELETE", "/v1/connect/revocations", params=revocation, allow_404=True)
        root = self.stage.api().get("/v1/connect/ca/roots").json()["Roots"][0]["RootCert"]
        wait_until(lambda: is_signed_by(self.stage, root), ignoring=(UserFacingError,))
        callers = [Caller(port, tls_of(self.stage, "web")) for port in self.ports]
        for caller in callers:
            caller.start()
        try:
            wait_until(lambda: all(any(caller.since(0)) for caller in callers), what="allowed calls")
            yield callers
        finally:
            for caller in callers:
                caller.done.set()
                caller.join()

    def round(self, change: str, action: str, target: str) -> None:
        host = self.random.choice(HOSTS)
        print(f"\n=== {change}; {action} {target}; host {host}")
        with self.calling() as callers:
            node = self.inject(action, target, host)
            is_confirmed = self.narrow(change, node)
            confirmed_at = time.monotonic()
            if is_confirmed:
                require_refused(callers, confirmed_at)
            if self.cluster.state(f"client-{host + 1}") == RUNNING and target in ("agent", "server"):
                self.kill_sidecar(host)
                self.start_sidecar(host)
            self.recover()
            self.confirm(change)
            confirmed_at = confirmed_at if is_confirmed else time.monotonic()
            if self.random.random() < 0.4:
                self.restart_from_cache(self.random.choice(HOSTS))
            require_refused(callers, confirmed_at)
        self.recover()


def is_signed_by(stage: Mesh, root: str) -> bool:
    """Whether the agent has renewed the certificate of ``web`` since the last rotation."""
    return signed_by(stage.api().get("/v1/agent/connect/ca/leaf/web").json()["CertPEM"], root)


def require_refused(callers: list[Caller], confirmed_at: float) -> None:
    """Watch some more calls, and fail if any has succeeded since the confirmation."""
    now = time.monotonic()
    wait_until(
        lambda: (
            any(any(caller.since(confirmed_at)) for caller in callers)
            or all(len(caller.since(now)) >= REFUSALS for caller in callers)
        )
    )
    passed = [sum(caller.since(confirmed_at)) for caller in callers]
    assert passed == [0, 0], "calls have succeeded after the confirmation (built-in, Envoy)"


@pytest.mark.parametrize("seed", SEEDS)
def test_no_call_succeeds_after_a_command_has_confirmed_its_denial(tmp_path: Path, seed: int) -> None:
    need_envoy()
    with mesh(tmp_path) as stage, serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Greeter)) as app_port:
        run = Run(stage, seed, app_port)
        changes = [*COMMANDS] * (len(FAULTS) // len(COMMANDS))
        try:
            for change, fault in zip(changes, run.random.sample(FAULTS, len(FAULTS)), strict=True):
                run.round(change, *fault)
        finally:
            for host in HOSTS:
                run.kill_sidecar(host)
