"""Envoy does not report the calls that it allows, so the callers' counters stand in for it."""

import socket
import sys
import time
from http.server import ThreadingHTTPServer
from typing import Any

import pytest

from proxy.telemetry.upstream import POOLED_S
from tests.support.apps.threads import QuietHandler, serving
from tests.support.envoy.sidecars import ENVOY, LICTOR, TIMEOUT_S, allow, http_call, stand, upstream
from tests.support.nodes.processes import Mesh, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


class Status(QuietHandler):
    """Responds with the status at the end of the path, not at all to ``/drop``, and in part to ``/stall``."""

    def do_GET(self) -> None:
        if self.path == "/drop":
            self.close_connection = True
        elif self.path == "/stall":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")
            self.wfile.flush()
            self.rfile.read()
        else:
            self.answer(int(self.path[-3:]), b"null")


def route(service: str) -> dict[str, Any]:
    rule = {"Matches": [{"Path": {"Match": "prefix", "Value": f"/{service}"}}], "Services": [{"Name": service}]}
    return {"Kind": "http-route", "Name": service, "Parents": [{"Name": "edge"}], "Rules": [rule]}


def test_a_failing_service_behind_envoy_is_reported_by_its_callers(stage: Mesh) -> None:
    api, (listener,) = stage.api(), free_ports(1)
    for entry in (
        *({"Kind": "service-defaults", "Name": name, "Protocol": "http"} for name in ("store", "blog")),
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": listener, "Protocol": "http"}]},
        route("store"),
        route("blog"),
    ):
        api.put("/v1/config", entry)
    for pair in (("edge", "store"), ("edge", "blog"), ("shop", "store")):
        allow(stage, *pair)
    gateway = [sys.executable, "-m", "cli", "gateway", "edge"]
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Status)) as port, running(gateway, env=stage.environment()):
        stand(stage, ENVOY, "store", port)
        stand(stage, LICTOR, "blog", port)
        stand(stage, LICTOR, "shop", 0, "-upstreams", "store")
        edge, store = f"127.0.0.1:{listener}", upstream(stage, "shop-1", "store")

        def pairs_after_calls(status: int) -> dict[tuple[str, str], Any]:
            for address in (edge, store):
                http_call(address, "GET", f"/store/{status}")
            for _ in range(9):  # most of the listener's requests succeed
                http_call(edge, "GET", "/blog/200")
            return {(row["Source"], row["Destination"]): row for row in api.get("/v1/mesh/traffic").json()["Pairs"]}

        def failing_after_calls() -> set[str]:
            pairs_after_calls(500)
            objects = api.get("/v1/mesh/status", {"objects": ""}).json()["Objects"]
            return {item["ID"] for item in objects if item["State"] == "failing"}

        expected = {"service/store", "http-route/store", "upstream/shop/store"}
        wait_until(lambda: failing_after_calls() == expected, TIMEOUT_S, explain=failing_after_calls)
        wait_until(lambda: len(pairs_after_calls(500)) == 3, TIMEOUT_S)
        pairs = pairs_after_calls(500)
        assert (pairs["edge", "blog"]["Errors"], pairs["shop", "store"]["FailureReason"]) == (0, "server-error")
        reporting = {row["Service"]: row["ReportsCalls"] for row in api.get("/v1/mesh/traffic").json()["Sidecars"]}
        assert (reporting["store"], reporting["blog"]) == (False, True)

        def has_recovered() -> bool:
            pair = pairs_after_calls(200)["edge", "store"]
            return pair["CallsPerSecond"] > 0 == pair["ErrorsPerSecond"]

        wait_until(has_recovered, TIMEOUT_S)


@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_calls_that_fail_between_two_envoys_are_reported(stage: Mesh, protocol: str) -> None:
    api = stage.api()
    service = f"ledger-{protocol}"
    caller = f"clerk-{protocol}"
    api.put("/v1/config", {"Kind": "service-defaults", "Name": service, "Protocol": protocol})
    allow(stage, caller, service)
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Status)) as port:
        stand(stage, ENVOY, service, port)
        stand(stage, ENVOY, caller, 0, "-upstreams", service)
        address = upstream(stage, f"{caller}-1", service)
        wait_until(lambda: http_call(address, "GET", "/200")[0] == 200, TIMEOUT_S)

        def start_response(path: str, delay_s: float = 0.0) -> str:
            with socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), TIMEOUT_S) as client:
                time.sleep(delay_s)
                client.sendall(f"GET {path} HTTP/1.1\r\nHost: ledger\r\n\r\n".encode())
                client.recv(4096)
            return str(api.get("/v1/mesh/status").json()["Troubles"])

        if protocol == "tcp":
            start_response("/200", POOLED_S + 0.5)  # a pooled connection stands for several successes
        else:
            wait_until(lambda: "status 401" in start_response("/401"), TIMEOUT_S)
            wait_until(lambda: "left during the response" in start_response("/stall"), TIMEOUT_S)

        def is_reported() -> bool:
            http_call(address, "GET", "/drop")
            problems = api.get("/v1/mesh/status").json()["Troubles"]
            calls = {"Source": caller, "Service": service, "Port": str(port), "Hop": "upstream"}
            return any(calls in item["FailingCalls"] and item["Severity"] == "problem" for item in problems)

        wait_until(is_reported, TIMEOUT_S, explain=lambda: api.get("/v1/mesh/status").json())
