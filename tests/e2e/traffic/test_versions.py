"""Two versions of a service behind two sidecars and a gateway: sticky splits, and the figures of each version."""

import json
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.traffic.instances import SUBSETS

pytestmark = pytest.mark.slow


class Response(NamedTuple):
    status: int
    version: str | None
    weight: str | None


@contextmanager
def application(version: str) -> Iterator[int]:
    """Yield the port of an app. At ``/cart``, v2 fails."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            self.send_response_only(500 if (version, self.path) == ("v2", "/cart") else 200)
            self.send_header("Version", version)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()


def visit(address: str, users: Iterable[int], path: str = "/") -> Iterator[Response]:
    with closing(HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        for user in users:
            connection.request("GET", path, headers={"Cookie": f"session={user}"})
            response = connection.getresponse()
            response.read()
            yield Response(response.status, response.getheader("Version"), response.getheader("Weight"))


def write(cluster: Mesh, kind: str, name: str = "orders", **fields: Any) -> None:
    cluster.api().put("/v1/config", {"Kind": kind, "Name": name, **fields})


def split(cluster: Mesh, callers: list[str], weight: int) -> None:
    """Give v2 a weight, and wait until all callers apply it."""
    mark = {"Set": {"Weight": str(weight)}}
    shares = (("v1", 100 - weight), ("v2", weight))
    splits = [{"Weight": share, "ServiceSubset": name, "ResponseHeaders": mark} for name, share in shares]
    write(cluster, "service-splitter", Splits=splits, Sticky={"Cookie": "session"})

    def is_applied() -> bool:
        try:
            responses = [response for caller in callers for response in visit(caller, range(20))]
        except ConnectionError:
            return False
        return all((response.status, response.weight) == (200, str(weight)) for response in responses)

    wait_until(is_applied)


@pytest.fixture(scope="module")
def callers(cluster: Mesh) -> Iterator[list[str]]:
    """The addresses at which two sidecars and a gateway lead to ``orders``."""
    write(cluster, "service-defaults", Protocol="http")
    write(cluster, "service-resolver", Subsets=SUBSETS)
    write(cluster, "service-intentions", Sources=[{"Name": "*", "Action": "allow"}])
    with ExitStack() as stack:
        for host, version in enumerate(SUBSETS):
            port = stack.enter_context(application(version))
            instance = f"orders-{version}"
            registration = {"ID": instance, "Name": "orders", "Port": port, "Meta": {"version": version}}
            cluster.api(host).put("/v1/agent/service/register", registration)
            cluster.stand("orders", instance, port=port, host=host)
            cluster.stand("web", f"web-{host}", upstreams="orders", host=host)
        (port,) = free_ports(8080, 1)
        write(cluster, "api-gateway", "edge", Listeners=[{"Name": "web", "Port": port}])
        write(cluster, "http-route", Parents=[{"Name": "edge"}], Rules=[{"Services": [{"Name": "orders"}]}])
        stack.enter_context(running([sys.executable, "-m", "cli", "gateway", "edge"], env=cluster.environment()))
        addresses = [*(cluster.upstream(f"web-{host}", "ORDERS", host) for host in (0, 1)), f"127.0.0.1:{port}"]
        split(cluster, addresses, 60)  # both versions are reachable
        yield addresses
        cluster.end_backgrounds()


def test_none_of_1000_users_returns_to_the_old_version(cluster: Mesh, callers: list[str]) -> None:
    """Each user takes another proxy at each step."""
    before: set[int] = set()
    for step, weight in enumerate((5, 25, 50)):
        split(cluster, callers, weight)
        responses: dict[int, Response] = {}
        for number, caller in enumerate(callers):
            users = range((number + step) % 3, 1000, 3)
            responses.update(zip(users, visit(caller, users), strict=True))
        assert [response.status for response in responses.values()] == [200] * 1000
        moved = {user for user, response in responses.items() if response.version == "v2"}
        assert moved >= before
        assert len(moved) / 10 == pytest.approx(weight, abs=4)
        before = moved


def test_top_shows_which_version_instance_and_route_fail(cluster: Mesh, callers: list[str]) -> None:
    write(cluster, "service-router", Routes=[{"Match": {"HTTP": {"PathPrefix": "/cart"}}}])
    split(cluster, callers, 40)

    def is_reported() -> bool:
        for caller in callers:
            list(visit(caller, range(10), "/cart"))
        breakdown = json.loads(cluster.lictor("top", "-json", "orders").stdout)
        rows = (row for table in ("Subsets", "Instances", "Routes") for row in breakdown[table])
        failing = {row["Name"] for row in rows if row["ErrorsPerSecond"] and row["P99Ms"]}
        return failing == {"v2", "orders-v2 on client-2", "/cart*"} and not breakdown["Uncounted"]

    wait_until(is_reported, explain=lambda: cluster.lictor("top", "orders").stdout)
    list(visit(callers[0], range(10)))
    wait_until(lambda: "\nv2 " in cluster.lictor("top", "orders").stdout)
