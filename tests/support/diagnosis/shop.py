"""A working mesh with traffic, and ways to break it."""

import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from typing import Any

from cli.local.cluster.ports import free_ports
from tests.support.apps import picky_app
from tests.support.diagnosis.advice import commands_in
from tests.support.gateways.ingress import certificate_for
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.system.firewall import Firewall

SEED = 7
REPORTED_S = 15.0


def misspelt(name: str, rng: random.Random) -> str:
    """Return a name with two neighbouring letters swapped."""
    at = rng.randrange(len(name) - 1)
    return name[:at] + name[at + 1] + name[at] + name[at + 2 :]


@contextmanager
def traffic(url: str) -> Iterator[None]:
    """Send requests, and as many for a path that has no route."""
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.2):
            for path in ("/cart", "/wp-login.php"):
                with suppress(OSError, HTTPException):
                    get(url + path)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


class Shop:
    """The service ``shop`` behind the gateway ``edge``, with constant traffic, and the ways to break it."""

    reported_s = REPORTED_S

    def __init__(self, lictor: Mesh, stack: ExitStack) -> None:
        self.lictor, self.api, self._stack, self.rng = lictor, lictor.api(), stack, random.Random(SEED)
        self.app_port, self.port, self.tls_port = free_ports(8080, 3)
        self.url = f"http://127.0.0.1:{self.port}"
        self.api.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        self.write_gateway()
        self.write_route()
        lictor.lictor("intentions", "create", "edge", "shop")
        environment = lictor.environment({"PORT": str(self.app_port)})
        self.app = stack.enter_context(running([sys.executable, picky_app.__file__], env=environment))
        lictor.stand("shop", "shop-1", port=self.app_port)
        self.gateway = self.start("gateway", "edge")
        stack.enter_context(traffic(self.url))
        self.await_health()

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "cli", *words]
        return self._stack.enter_context(running(command, env=self.lictor.environment()))

    def write_gateway(self, *others: dict[str, Any], **fields: object) -> None:
        listeners = [{"Name": "web", "Port": self.port} | fields, *others]
        self.api.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})

    def write_route(
        self,
        name: str = "store",
        path: str = "/cart",
        parent: str = "edge",
        service: str = "shop",
        section: str = "web",
    ) -> None:
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": path}}], "Services": [{"Name": service}]}
        parents = [{"Name": parent, "SectionName": section}]
        self.api.put("/v1/config", {"Kind": "http-route", "Name": name, "Parents": parents, "Rules": [rule]})

    def delete(self, kind: str, name: str) -> None:
        self.api.write("DELETE", f"/v1/config/{kind}/{name}")

    def status(self) -> dict[str, Any]:
        return dict(self.api.get("/v1/mesh/status", {"fresh": ""}).json())

    def await_health(self) -> None:
        wait_until(lambda: get(f"{self.url}/cart")[0] == 200)
        wait_until(lambda: (now := self.status())["Healthy"] and not now["Troubles"], explain=self.status)

    def await_problem(self, words: str) -> dict[str, Any]:
        """Wait until the first finding is a problem that contains these words."""

        def first() -> list[dict[str, Any]]:
            return [item for item in self.status()["Troubles"][:1] if words in item["Text"] and item["Level"] < 3]

        found = wait_until(first, self.reported_s)
        assert found, (words, self.status()["Troubles"])
        return dict(found[0])

    def suffer(self, breakages: list[Callable[[], None]]) -> None:
        """Apply the breakages in random order. Each waits for its problem, and then repairs it."""
        self.rng.shuffle(breakages)
        for breakage in breakages:
            breakage()
            self.await_health()

    # Breakages

    def misspell(self, field: str, name: str) -> None:
        self.write_route(**{field: (wrong := misspelt(name, self.rng))})
        self.await_problem(wrong)
        self.write_route()

    def delete_one_of_two_routes(self) -> None:
        self.write_route("other", "/other")
        self.delete("http-route", "store")
        self.await_problem("http-route store")
        self.write_route()
        self.delete("http-route", "other")

    def delete_the_only_route(self) -> None:
        self.delete("http-route", "store")
        self.await_problem("edge")
        self.write_route()

    def deny(self) -> None:
        self.lictor.lictor("intentions", "delete", "edge", "shop")
        self.lictor.lictor("intentions", "create", "-deny", "*", "shop")
        self.lictor.lictor(*commands_in(self.await_problem("denied")["Remedy"])[0])

    def stop(self, how: signal.Signals) -> None:
        self.gateway.send_signal(how)
        self.gateway.wait(PATIENCE_S)
        self.gateway = self.start(*commands_in(self.await_problem("the gateway edge is")["Remedy"])[0])

    def freeze(self) -> None:
        self.gateway.send_signal(signal.SIGSTOP)
        try:
            self.await_problem("edge")
        finally:
            self.gateway.send_signal(signal.SIGCONT)

    def misroute(self, kind: str, words: str, **fields: object) -> None:
        self.api.put("/v1/config", {"Kind": kind, "Name": "shop", **fields})
        assert f"-kind {kind} -name shop" in self.await_problem(f"{kind} shop {words}")["Remedy"]
        self.delete(kind, "shop")

    def signal_app(self, start: signal.Signals, end: signal.Signals, words: str) -> None:
        for _ in range(12):  # a regression is recognized only after successes, which a restarted gateway lacks
            get(f"{self.url}/cart")
        self.app.send_signal(start)
        try:
            self.await_problem(words)
        finally:
            self.app.send_signal(end)

    def change_listener(self, words: str, **fields: object) -> None:
        self.write_gateway(**fields)
        self.await_problem(words)
        self.write_gateway()

    def expire_certificate(self) -> None:
        """Renew a certificate with one that expires a moment later, without any further change."""
        reference = {"Kind": "inline-certificate", "Name": "public"}
        valid, expiring = certificate_for("127.0.0.1"), partial(certificate_for, "127.0.0.1", days=3 / 86400)
        self.api.put("/v1/config", reference | {"Certificate": valid.certificate, "PrivateKey": valid.private_key})
        self.write_gateway({"Name": "tls", "Port": self.tls_port, "TLS": {"Certificates": [reference]}})
        self.write_route(section="")
        url = f"https://127.0.0.1:{self.tls_port}/cart"
        wait_until(lambda: get(url, valid.certificate)[0] == 200)
        self.await_health()
        pair = expiring()
        self.api.put("/v1/config", reference | {"Certificate": pair.certificate, "PrivateKey": pair.private_key})
        self.await_problem("the certificate public expired")
        assert get(url, pair.certificate)[0] == 0
        self.write_route()
        self.write_gateway()
        self.delete("inline-certificate", "public")

    def block(self, firewall: Firewall, port: int, words: str) -> None:
        with firewall.blocking(port):
            self.await_problem(words)
