"""The settings that Consul 2.1 added to its configuration entries, with real proxies."""

import http.client
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import ENVOY, LICTOR, TIMEOUT_S, Web, allow, http_call, stand, tls_of, upstream
from tests.support.nodes.processes import Mesh, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow
HOST = "site.api-gateway.consul"


def test_a_grpc_listener_with_the_mesh_certificate_an_inverted_match_and_limits(stage: Mesh) -> None:
    arrived = threading.Event()
    released = threading.Event()

    class App(Web):
        def do_GET(self) -> None:
            if self.path == "/hold":
                arrived.set()
                released.wait(TIMEOUT_S)
            super().do_GET()

    (port,) = free_ports(1)
    roots = "".join(root["RootCert"] for root in stage.api().get("/v1/agent/connect/ca/roots").json()["Roots"])
    tls = ssl.create_default_context(cadata=roots)

    def status(host: str, path: str = "/", **headers: str) -> int:
        try:
            with (
                socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as raw,
                closing(http.client.HTTPConnection(host)) as connection,
            ):
                connection.sock = tls.wrap_socket(raw, server_hostname=host)
                connection.request("GET", path, headers=headers)
                with connection.getresponse() as response:
                    response.read()
                    return response.status
        except OSError, http.client.HTTPException:
            return 0

    def route(name: str, hostnames: list[str], rule: dict[str, Any]) -> None:
        entry = {"Kind": "http-route", "Name": name, "Parents": [{"Name": "edge"}], "Hostnames": hostnames}
        stage.api().put("/v1/config", entry | {"Rules": [rule]})

    def explained_steps(url: str) -> list[str]:
        return [step["Name"] for step in stage.api().get("/v1/mesh/why", {"url": url}).json()["Steps"]]

    gateway = {
        "kind": "api-gateway",
        "name": "edge",
        "tls": {"enabled": True, "tls_min_version": "TLSv1_3"},
        "defaults": {"max_concurrent_requests": 100, "passive_health_check": {"consecutive_5xx": 3}},
        "listeners": [{"name": "rpc", "port": port, "protocol": "grpc"}],
    }
    stage.api().put("/v1/config", gateway)
    stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
    not_beta = {"Headers": [{"Name": "track", "Match": "exact", "Value": "beta", "Invert": True}]}
    route("stable", [], {"Matches": [not_beta], "Services": [{"Name": "site"}]})
    allow(stage, "edge", "site")
    with serving_http(App) as app, ThreadPoolExecutor(1) as threads:
        stand(stage, LICTOR, "site", app)
        with running(
            [sys.executable, "-m", "cli", "gateway", "edge", "-http-addr", stage.hosts[0]], env=stage.environment()
        ):
            wait_until(lambda: status(HOST, track="stable") == 200, TIMEOUT_S)
            assert status("site.api-gateway.dc1.consul", track="stable") == 200
            assert (status(HOST, track="beta"), status(HOST), status("shop.example")) == (404, 404, 0)

            route(
                "shop", ["shop.example"], {"Services": [{"Name": "site", "Limits": {"max_concurrent_requests": 1}}]}
            )
            wait_until(lambda: status("shop.example") == 200, TIMEOUT_S)
            wait_until(lambda: "rule" in explained_steps(f"https://shop.example:{port}/"), TIMEOUT_S)
            held = threads.submit(status, "shop.example", "/hold")
            assert arrived.wait(TIMEOUT_S)
            assert status("shop.example") == 503
            released.set()
            assert held.result() == 200

            tls.maximum_version = ssl.TLSVersion.TLSv1_2
            assert status("shop.example") == 0


@pytest.mark.parametrize(("caller", "callee"), [(LICTOR, ENVOY), (ENVOY, LICTOR)])
def test_ecdh_curves_restrict_the_key_exchange(stage: Mesh, caller: str, callee: str) -> None:
    def configure(*curves: str) -> None:
        both = {direction: {"ecdh_curves": curves} for direction in ("Incoming", "Outgoing")}
        stage.api().put("/v1/config", {"Kind": "mesh", "TLS": both})

    def accepts(curve: str) -> bool:
        tls = tls_of(stage, "shop")
        tls.set_ecdh_curve(curve)
        port = stage.api().get("/v1/agent/service/site-1-sidecar-proxy").json()["Port"]
        try:
            with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as raw, tls.wrap_socket(raw):
                return True
        except OSError:
            return False

    configure("X25519MLKEM768", "P-384")
    allow(stage, "shop", "site")
    with serving_http(Web) as app:
        stand(stage, callee, "site", app)
        stand(stage, caller, "shop", 0, "-upstreams", "site")
        wait_until(lambda: accepts("secp384r1") and not accepts("prime256v1"), TIMEOUT_S)
        wait_until(lambda: http_call(upstream(stage, "shop-1", "site"), "GET", "/")[0] == 200, TIMEOUT_S)
        configure()
        wait_until(lambda: accepts("prime256v1"), TIMEOUT_S)
