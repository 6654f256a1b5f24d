"""An external service registered in consul-esm style: DNS and callers see its health, whichever agent checks it."""

import socket
import sys
from contextlib import ExitStack
from http.server import ThreadingHTTPServer
from typing import Any

import pytest
import requests
from dnslib import DNSRecord

from tests.support.apps.threads import QuietHandler, serving
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, Since, wait_until

pytestmark = pytest.mark.slow

SERVERS = 3

ILL: set[bytes] = set()
"""The instances whose health is bad. They still take calls, so that nothing but their check tells."""


class Orders(QuietHandler):
    """An instance of the outside service, which answers by its name."""

    def do_GET(self) -> None:
        name = self.server.name  # type: ignore[attr-defined]
        self.answer(503 if self.path == "/health" and name in ILL else 200, name)


def register(mesh: Mesh, name: str, port: int) -> None:
    """Register an instance as consul-esm's manual does, with a program of this host as the outside service."""
    definition = {"HTTP": f"http://localhost:{port}/health", "Interval": "1s", "Timeout": "5s"}
    check = {"CheckID": name, "Name": "Orders answer", "ServiceID": name, "Definition": definition}
    outside = {"external-node": "true", "external-probe": "true"}
    row = {"Node": "rented", "Address": "127.0.0.1", "NodeMeta": outside, "Checks": [{**check, "Status": "passing"}]}
    mesh.api().put("/v1/catalog/register", {**row, "Service": {"ID": name, "Service": "orders", "Port": port}})


def test_an_external_service_is_still_checked_after_its_checker_is_killed(lictor: Mesh) -> None:
    clients = ["client-1", "client-2"]

    def checks() -> list[dict[str, Any]]:
        """Return the checks, as the last agent of `clients` tells them."""
        nodes = lictor.api(int(clients[-1] == "client-2")).get("/v1/mesh/external").json()
        return [one for node in nodes for one in node["Checks"] if one["Name"] == "Orders answer"]

    def are_checked() -> bool:
        """Whether a running client agent has checked both instances. A server does so until one has registered."""
        return [one["CheckedBy"] in clients and "200 OK" in one["Output"] for one in checks()] == [True, True]

    def answers() -> int:
        """Return how many addresses its DNS has for the service."""
        question = DNSRecord.question("orders.service.consul", "SRV").pack()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(PATIENCE_S)
            sock.sendto(question, ("127.0.0.1", lictor.layout.load().nodes[clients[-1]].dns_port))
            return len(DNSRecord.parse(sock.recv(4096)).rr)

    with ExitStack() as stack:
        for name in ("one", "two"):
            register(lictor, name, stack.enter_context(serving(ThreadingHTTPServer(("127.0.0.1", 0), Orders), name)))
        wait_until(are_checked, explain=checks)
        checker = checks()[0]["CheckedBy"]
        clients.remove(checker)
        host = int(clients[0] == "client-2")

        lictor.api().put(
            "/v1/config", {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "orders"}]}
        )
        lictor.lictor("intentions", "create", "buyer", "orders")
        gateway = [sys.executable, "-m", "cli", "gateway", "out", "-http-addr", lictor.hosts[host]]
        stack.enter_context(running(gateway, env=lictor.environment()))
        lictor.stand("buyer", "buyer-1", upstreams="orders", host=host)
        url = f"http://{lictor.upstream('buyer-1', 'ORDERS', host)}/"

        def called() -> set[str]:
            """Return which instances answer some calls."""
            try:
                return {requests.get(url, timeout=PATIENCE_S).text for _ in range(8)}
            except requests.ConnectionError:
                return set()

        wait_until(lambda: called() == {"one", "two"} and answers() == 2, explain=called)
        since = Since()
        ILL.add(b"two")
        wait_until(lambda: answers() == 1 and called() == {"one"}, explain=checks)
        since.took(2.0, "the interval of a second, and the way to DNS and callers")

        lictor.cluster("kill", checker)
        ILL.clear()
        wait_until(lambda: answers() == 2 and called() == {"one", "two"}, explain=checks)
        wait_until(are_checked, explain=checks)
