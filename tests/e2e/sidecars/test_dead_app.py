"""Each kind of sidecar, with an application that has no check, and that stops."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

APP = """
import pathlib, socket, sys, time
orders, server = pathlib.Path(sys.argv[1]), None
while (order := orders.read_text()) != "crash":
    if order == "listen" and server is None:
        server = socket.create_server(("127.0.0.1", int(sys.argv[2])))
    if order == "close" and server is not None:
        server = server.close()
    time.sleep(0.05)
sys.exit(3)
"""
TRANSPARENT = pytest.param("transparent", marks=pytest.mark.root)


class Site:
    """An agent with the instance ``web``, whose app follows orders."""

    def __init__(self, directory: Path, agent: str, stack: ExitStack) -> None:
        self._directory, self._agent, self._stack = directory, agent, stack
        self.api = Api(agent)
        app_port, port = free_ports(2)
        self.app = (sys.executable, "-c", APP, str(directory / "orders"), str(app_port))
        service = {"Name": "web", "Port": app_port, "Connect": {"SidecarService": {"Port": port}}}
        self.api.put("/v1/agent/service/register", service)

    def order(self, order: str) -> None:
        (self._directory / "orders").write_text(order)

    def start_app(self) -> None:
        self._stack.enter_context(running(*self.app, log=self._directory / "app.out"))

    def connect(self, *flags: str) -> None:
        command = ("env", f"LICTOR_HTTP_ADDR={self._agent}", *LICTOR, "connect", *flags)
        self._stack.enter_context(running(*command, log=self._directory / "sidecar.out"))

    def checks(self) -> dict[str, str]:
        return {check["Name"]: check["Status"] for check in self.api.get("/v1/health/checks/web").json()}

    def expect(self, checks: dict[str, str]) -> None:
        wait_until(lambda: self.checks() == checks, explain=self.checks)


@contextmanager
def new_site(directory: Path) -> Iterator[Site]:
    with dev_agent(directory) as agent, ExitStack() as stack:
        yield Site(directory, agent, stack)


@pytest.mark.parametrize("kind", ["envoy", "shared", TRANSPARENT])
def test_the_instance_is_critical_while_its_app_does_not_listen(tmp_path: Path, kind: str) -> None:
    if kind == "envoy":
        need_envoy()
    with new_site(tmp_path) as site:
        site.order("listen")
        if kind == "transparent":
            site.connect("-sidecar-for", "web", "-transparent", "--", *site.app)
        else:
            site.start_app()
            site.connect(*(("envoy", "-sidecar-for", "web") if kind == "envoy" else ("-all",)))
        site.expect({"App listening": "passing"})
        site.order("close")
        site.expect({"App listening": "critical"})
        site.order("listen")
        site.expect({"App listening": "passing"})


def test_a_command_that_fails_before_and_after_it_has_listened(tmp_path: Path) -> None:
    with new_site(tmp_path) as site:
        site.order("crash")
        site.connect("-sidecar-for", "web", "--", *site.app)
        site.expect({"Command running": "critical"})
        wait_until(lambda: "disconnected" in site.api.get("/v1/health/connect/web").text)
        site.order("listen")
        site.connect("-sidecar-for", "web", "--", *site.app)
        site.expect({"App listening": "passing"})
        site.order("crash")
        site.expect({"App listening": "critical"})
        site.order("listen")
        site.start_app()  # by hand, without a sidecar
        site.expect({"App listening": "passing"})


@pytest.mark.root
def test_a_command_that_fails_where_the_agent_cannot_probe(tmp_path: Path) -> None:
    with new_site(tmp_path) as site:
        site.order("listen")
        site.connect("-sidecar-for", "web", "-transparent", "--", *site.app)
        site.expect({"App listening": "passing"})
        site.order("crash")
        site.expect({"App listening": "passing", "Command running": "critical"})
        site.order("listen")
        site.connect("-sidecar-for", "web", "-transparent", "--", *site.app)
        site.expect({"App listening": "passing"})
