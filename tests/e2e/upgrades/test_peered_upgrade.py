"""Two peered clusters of the last release are upgraded one process at a time, while each calls the other."""

import json
import os
import signal
import socketserver
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from cli.compiled import ROOT
from node.version import LICTOR_VERSION
from tests.support.apps.echoes import HttpEcho, TcpEcho, echoes
from tests.support.apps.threads import serving, serving_http
from tests.support.nodes.processes import CLIENTS, Mesh
from tests.support.nodes.released import PREVIOUS, released
from tests.support.ports import cluster_offset
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

LAUNCHER = """
import os, sys
sys.path.insert(0, os.path.realpath(os.path.join(os.path.dirname(__file__), "installed")))
"""
"""Like the package's launcher, it pins a process to the release that was installed when it started."""
PROTOCOLS = ("tcp", "http")


class Site(Mesh):
    """A cluster whose processes run the release that was last installed."""

    def install(self, tree: Path) -> None:
        (self.directory / "sitecustomize.py").write_text(LAUNCHER)
        # Lictor searches an entry of PYTHONPATH last, unless it has raftstate.
        for name, target in (("installed", tree), ("raftstate", tree / "raftstate")):
            (self.directory / name).unlink(missing_ok=True)
            (self.directory / name).symlink_to(target)

    def environment(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        return super().environment({"PYTHONPATH": str(self.directory), "PYTHONSAFEPATH": "1", **(more or {})})

    def imports_from(self, peer: str) -> bool:
        return bool(self.api().get("/v1/health/connect/tcp", {"peer": peer}).json())

    def versions(self) -> set[str]:
        return {row["Tags"].get("lictor") for row in self.api().get("/v1/agent/members").json()}


class Traffic:
    """Calls each port in turn, and counts the results."""

    def __init__(self) -> None:
        self.ports: dict[str, tuple[str, int]] = {}
        self.rounds = 0
        self.step = ""
        self.failed: list[str] = []

    def failing(self) -> list[str]:
        return [name for name, (protocol, port) in self.ports.items() if not echoes(protocol, port)]

    @contextmanager
    def running(self) -> Iterator[None]:
        ended = threading.Event()

        def run() -> None:
            while not ended.is_set():
                self.failed += [f"{name} during {self.step}" for name in self.failing()]
                self.rounds += 1
                time.sleep(0.05)  # leaves the CPU to the processes that start

        thread = threading.Thread(target=run)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    @contextmanager
    def during(self, step: str) -> Iterator[None]:
        """Name a step, and let some calls follow it."""
        self.step = step
        yield
        rounds = self.rounds + 3
        wait_until(lambda: self.rounds >= rounds)


def deploy(site: Site, peer: str, ports: Mapping[str, int]) -> None:
    """Export a service of each protocol to the peer, and start a caller of the peer's."""
    for protocol in PROTOCOLS:
        site.api().put("/v1/config", {"Kind": "service-defaults", "Name": protocol, "Protocol": protocol})
        site.stand(protocol, protocol, port=ports[protocol])
        site.lictor("services", "export", "-name", protocol, "-consumer-peers", peer)
        site.lictor("intentions", "create", f"peer:{peer}/web", protocol)
    site.stand("web", "web", upstreams=",".join(f"{name}={name}@{peer}.peer" for name in PROTOCOLS), host=1)


def upgrade(name: str, site: Site, traffic: Traffic) -> None:
    site.install(ROOT)
    preview = json.loads(site.lictor("upgrade", "-dry-run", "-json").stdout)
    assert [row for row in preview["Changes"] if row["Kind"] == "service"] == []
    supervisor = site.supervisor
    for node in (row["Name"] for row in preview["Nodes"]):
        with traffic.during(f"the restart of {node} in {name}"):
            supervisor.stop([node])
            supervisor.wait_ready(supervisor.start([node]), print)
    for sidecar in site.backgrounds:
        with traffic.during(f"the reload of {sidecar.name} in {name}"):
            os.kill(sidecar.process.pid, signal.SIGUSR2)
            wait_until(lambda one=sidecar: "is the sidecar now" in one.text(), explain=sidecar.text)
    wait_until(lambda: site.versions() == {LICTOR_VERSION}, explain=site.versions)


def test_no_call_between_peers_fails_during_their_upgrades(tmp_path: Path) -> None:
    tree, traffic, sites = released(), Traffic(), {}
    with ExitStack() as stack:
        ports = {
            "tcp": stack.enter_context(serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), TcpEcho))),
            "http": stack.enter_context(serving_http(HttpEcho)),
        }
        for name, servers in (("us", 3), ("eu", 1)):
            (tmp_path / name).mkdir()
            site = sites[name] = Site(tmp_path / name, cluster_offset(servers, CLIENTS))
            stack.callback(site.clean_up)
            site.servers = servers
            site.install(tree)
            site.up()
            assert site.versions() == {PREVIOUS.version}
        us, eu = sites.values()
        token = eu.lictor("peering", "generate-token", "-name", "us", quiet=True).stdout.strip()
        us.lictor("peering", "establish", "-name", "eu", "-peering-token", token, quiet=True)
        for name, peer in (("us", "eu"), ("eu", "us")):
            deploy(sites[name], peer, ports)
            for protocol in PROTOCOLS:
                port = int(sites[name].upstream("web", protocol.upper(), host=1).rpartition(":")[2])
                traffic.ports[f"{protocol} from {name}"] = protocol, port
        wait_until(lambda: not traffic.failing(), explain=traffic.failing)

        with traffic.running():
            for name, site in sites.items():
                upgrade(name, site, traffic)
        assert traffic.failed == []

        # The link still carries changes, in both directions.
        wait_until(lambda: us.imports_from("eu") and eu.imports_from("us"))
        for site in (us, eu):
            site.api().write("DELETE", "/v1/config/exported-services/default")
        wait_until(lambda: not us.imports_from("eu") and not eu.imports_from("us"))
