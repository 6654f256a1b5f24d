"""More random breakages, as in `test_status_verified`: transparent mode, Envoy, peers, clocks and tokens."""

import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.local.chaos.system_faults import clock_skew_prefix
from tests.support.diagnosis.shop import Shop, traffic
from tests.support.envoy.sidecars import need_envoy
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, mesh, need
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.system.firewall import private_network

pytestmark = [pytest.mark.slow, pytest.mark.external]

ADDRESS = "192.0.2.7"
"""Exists only in the test's network namespace."""
TRANSPARENT_APP = """
import contextlib, time, urllib.request
while True:
    with contextlib.suppress(OSError):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open("http://shop.virtual.consul/cart", None, 2)
    time.sleep(0.2)
"""


def enable_acls(lictor: Mesh) -> Api:
    """Enable ACLs that allow by default, and return a client with the management token."""
    lictor.supervisor.stop(lictor.supervisor.names)
    settings = '[cluster]\nacl_enabled = true\nacl_default_policy = "allow"\ndefault_intention_policy = "deny"\n'
    lictor.layout.config.write_text(lictor.layout.config.read_text().replace("[cluster]\n", settings, 1))
    lictor.revive()
    return Api(lictor.hosts[0], wait_s=PATIENCE_S, token=lictor.api().put("/v1/acl/bootstrap").json()["SecretID"])


class Callers(Shop):
    """More callers of ``shop``: ``web``, which also calls a peer, an Envoy, and an app in transparent mode."""

    reported_s = 30.0

    def __init__(self, lictor: Mesh, peer: Mesh, stack: ExitStack) -> None:
        self.admin, self.peer = enable_acls(lictor), peer
        super().__init__(lictor, stack)
        self.shop_port, self.stock_port, self.envoy_port = free_ports(3)
        for source in ("web", "billing", "batch"):
            self.allow(source)
        peer.stand("stock", "stock-1", port=self.app_port)
        sources = [{"Name": "web", "Peer": "us", "Action": "allow"}]
        peer.api().put("/v1/config", {"Kind": "service-intentions", "Name": "stock", "Sources": sources})
        self.establish_peering()
        self.export("stock")
        to_peer = {"DestinationName": "stock", "DestinationPeer": "eu", "LocalBindPort": self.stock_port}
        self.register("web", 1, {"DestinationName": "shop", "LocalBindPort": self.shop_port}, to_peer)
        self.start_web()
        self.register("billing", 0, {"DestinationName": "shop", "LocalBindPort": self.envoy_port})
        lictor.sidecar("billing-1", 0, ["envoy", "-sidecar-for", "billing-1"], {})
        self.register("batch", 0)
        app = [sys.executable, "-c", TRANSPARENT_APP]
        lictor.sidecar("batch-1", 0, ["-service-id", "batch-1", "-transparent", "--", *app], {})
        self.urls = [f"http://127.0.0.1:{port}" for port in (self.shop_port, self.stock_port, self.envoy_port)]
        self.await_health()
        for url in self.urls:
            stack.enter_context(traffic(url))

    def await_health(self) -> None:
        for url in getattr(self, "urls", ()):
            wait_until(lambda url=url: get(f"{url}/cart")[0] == 200, explain=lambda: self.status()["Troubles"])
        wait_until(lambda: self.status()["Healthy"], explain=lambda: self.status()["Troubles"])

    def allow(self, source: str) -> None:
        self.api.put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": source, "destination": "shop"})

    def register(self, name: str, host: int, *upstreams: Mapping[str, Any], port: int = 0, **fields: object) -> None:
        self.lictor.home(f"{name}-1")
        sidecar = {"Proxy": {"Upstreams": upstreams}}
        row = {"Name": name, "ID": f"{name}-1", "Port": port, "Connect": {"SidecarService": sidecar}, **fields}
        self.lictor.api(host).put("/v1/agent/service/register", row)

    def start_web(self, *prefix: str) -> None:
        """Start its sidecar with a new token. ``prefix``: ``env`` and its assignments."""
        self.lictor.end_background("web-1")
        self.token = self.admin.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}).json()
        variables = {"LICTOR_HTTP_TOKEN": self.token["SecretID"], **dict(word.split("=", 1) for word in prefix[1:])}
        self.lictor.sidecar("web-1", 1, ["-sidecar-for", "web-1"], variables)

    def establish_peering(self) -> None:
        token = self.peer.api().write("POST", "/v1/peering/token", {"PeerName": "us"}).json()
        self.api.write("POST", "/v1/peering/establish", {"PeerName": "eu", "PeeringToken": token["PeeringToken"]})

    def export(self, service: str) -> None:
        services = [{"Name": service, "Consumers": [{"Peer": "us"}]}]
        self.peer.api().put("/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})

    def await_cause(self, source: str, code: str, words: str) -> None:
        """Wait until both ``status`` and ``why`` name a cause first."""
        assert self.await_problem(words)["Code"] == code
        why = self.api.get("/v1/mesh/why", {"source": source, "destination": "shop"}).json()
        assert words in why["Text"], why

    # Breakages

    def deny_transparent_app(self) -> None:
        self.api.write("DELETE", "/v1/connect/intentions/exact", params={"source": "batch", "destination": "shop"})
        self.await_problem("calls from batch to shop are denied")
        self.allow("batch")

    def take_envoys_port(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            self.register("billing", 0, {"DestinationName": "shop", "LocalBindPort": taken.getsockname()[1]})
            self.await_cause("billing", "envoy-rejected-configuration", "the Envoy of billing-1")
            self.register("billing", 0, {"DestinationName": "shop", "LocalBindPort": self.envoy_port})

    def unexport(self) -> None:
        self.export("other")
        assert "is not exported" in self.await_problem("the upstream stock of web-1")["Text"]
        self.export("stock")

    def stop_peer(self) -> None:
        self.peer.supervisor.stop(self.peer.supervisor.servers)
        self.await_problem("the peer eu")
        self.peer.revive()

    def delete_token(self) -> None:
        self.admin.write("DELETE", f"/v1/acl/token/{self.token['AccessorID']}")
        self.await_cause("web", "sidecar-token-rejected", f"(accessor ID {self.token['AccessorID']}) was deleted")
        self.start_web()

    def set_clock(self, *prefix: str) -> None:
        supervisor = self.lictor.supervisor
        supervisor.stop(["client-2"])
        supervisor.wait_ready(supervisor.start(["client-2"], prefix), print)
        self.start_web(*prefix)

    def skew_clock(self) -> None:
        self.set_clock(*clock_skew_prefix(4 * 86_400))
        self.await_cause("web", "clock-skew", "the clock of client-2")
        self.set_clock()

    def register_foreign_address(self) -> None:
        self.register("shop", 0, port=self.app_port, Address=ADDRESS)
        self.await_cause("web", "wrong-address", f"cannot listen on the registered address {ADDRESS}")
        self.register("shop", 0, port=self.app_port)

    def lose_address(self) -> None:
        subprocess.run(["ip", "address", "add", ADDRESS, "dev", "lo"], check=True)
        self.register("shop", 0, port=self.app_port, Address=ADDRESS)
        why = {"source": "web", "destination": "shop"}
        wait_until(lambda: ADDRESS in str(self.api.get("/v1/mesh/why", why).json()))
        self.await_health()
        subprocess.run(["ip", "address", "delete", f"{ADDRESS}/32", "dev", "lo"], check=True)
        self.await_cause("web", "wrong-address", f"no longer has the registered address {ADDRESS}")
        self.register("shop", 0, port=self.app_port)


def test_the_first_finding_names_what_was_broken(tmp_path: Path) -> None:
    need("faketime")
    need_envoy()
    for name in ("us", "eu"):
        (tmp_path / name).mkdir()
    with private_network(), mesh(tmp_path / "us", 1) as us, mesh(tmp_path / "eu", 1) as eu, ExitStack() as stack:
        it = Callers(us, eu, stack)
        it.suffer(
            [
                *(it.deny_transparent_app, it.take_envoys_port, it.unexport, it.stop_peer, it.delete_token),
                *(it.skew_clock, it.register_foreign_address, it.lose_address),
            ]
        )
