"""Ingress traffic reaches services through a gateway according to its entry, its routes and the intentions."""

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest

from cli.commands.demo.stage import app
from cli.local.cluster.ports import free_ports
from tests.support.gateways.ingress import certificate_for
from tests.support.gateways.requests import get
from tests.support.nodes.processes import ROOT, Mesh, need, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def edge(lictor: Mesh) -> Iterator[str]:
    """The address of a gateway's listener, with the service ``site`` behind it."""
    port, listener = free_ports(8080, 2)
    entry = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": listener}]}
    route = {
        "Kind": "http-route",
        "Name": "site",
        "Parents": [{"Kind": "api-gateway", "Name": "edge"}],
        "Rules": [{"Matches": [{"Path": {"Match": "prefix", "Value": "/shop"}}], "Services": [{"Name": "site"}]}],
    }
    api = lictor.api()
    for earlier in api.get("/v1/config/http-route").json():
        api.write("DELETE", f"/v1/config/http-route/{earlier['Name']}")
    for each in (entry, route):
        api.put("/v1/config", each)
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        lictor.stand("site", "site-1", port=port)
        command = [sys.executable, "-m", "cli", "gateway", "edge", "-http-addr", lictor.hosts[1]]
        with running(command, env=lictor.environment()):
            yield f"http://127.0.0.1:{listener}"


def test_ingress_calls_need_a_route_and_an_intention(lictor: Mesh, edge: str) -> None:
    wait_until(lambda: get(f"{edge}/shop")[0] == 403, explain=lambda: get(f"{edge}/shop"))
    lictor.lictor("intentions", "create", "edge", "site")
    wait_until(lambda: get(f"{edge}/shop/1")[0] == 200, explain=lambda: get(f"{edge}/shop/1"))
    assert get(f"{edge}/elsewhere")[0] == 404
    certificate = certificate_for("127.0.0.1")
    kept = {"Certificate": certificate.certificate, "PrivateKey": certificate.private_key}
    lictor.api().put("/v1/config", {"Kind": "inline-certificate", "Name": "shop", **kept})
    (port,) = free_ports(8443, 1)
    shown = {"Certificates": [{"Kind": "inline-certificate", "Name": "shop"}]}
    safe = {"Name": "safe", "Port": port, "TLS": shown}
    listeners = [{"Name": "web", "Port": int(edge.rpartition(":")[2])}, safe]
    lictor.api().put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
    wait_until(lambda: get(f"https://127.0.0.1:{port}/shop/1", certificate.certificate)[0] == 200)
    lictor.lictor("intentions", "delete", "edge", "site")
    wait_until(lambda: get(f"{edge}/shop/1")[0] == 403)


@pytest.mark.external
def test_the_documented_steps_set_up_https(lictor: Mesh) -> None:
    """Type what docs/tasks/ingress.md says."""
    page = (ROOT / "docs/tasks/ingress.md").read_text()
    (script,) = re.findall(r"^```sh\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    (call,) = re.findall(r"^    (curl .*)$", page, re.MULTILINE)
    need("openssl", "curl")
    (port,) = free_ports(8080, 1)
    home = lictor.home("page")
    with running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})):
        lictor.stand("shop", "shop-1", port=port)
        with running(["sh", "-ec", script], env=lictor.environment(), cwd=home):

            def answered() -> bool:
                command = f"{call} --fail --silent"
                done = subprocess.run(command, shell=True, cwd=home, capture_output=True, text=True, check=False)
                return "Hello from echo-server" in done.stdout

            wait_until(answered)


def test_requests_are_counted_by_route_and_recorded_in_the_history(lictor: Mesh, edge: str) -> None:
    api = lictor.api()
    rules = [{"Matches": [{"Path": {"Match": "prefix", "Value": "/gone"}}], "Services": [{"Name": "gone"}]}]
    api.put("/v1/config", {"Kind": "http-route", "Name": "gone", "Parents": [{"Name": "edge"}], "Rules": rules})
    lictor.lictor("intentions", "create", "edge", "site")

    def is_counted() -> bool:
        statuses = [get(f"{edge}/{path}")[0] for path in ("shop", "gone", "elsewhere")]
        (listener,) = api.get("/v1/mesh/gateways/edge").json()["Listeners"]
        routes = {route["Name"]: route for route in listener["Routes"]}
        gone, site = routes["gone"]["Traffic"], routes["site"]["Traffic"]
        return (
            statuses == [200, 503, 404]
            and listener["Traffic"] is not None
            and gone["ErrorsPerSecond"] > 0
            and site["P99Ms"] > 0
            and listener["Unmatched"]["ClientErrorsPerSecond"] > 0
            and [routes[name]["Health"]["State"] for name in ("gone", "site")] == ["failing", "working"]
        )

    def is_recorded() -> bool:
        get(f"{edge}/shop")
        histories = (api.get(f"/v1/mesh/history/{name}").json()["Points"] for name in ("edge", "site"))
        return all(any(point["CallsPerSecond"] and point["P50Ms"] for point in points) for points in histories)

    wait_until(is_counted, explain=lambda: api.get("/v1/mesh/gateways/edge").text)
    wait_until(is_recorded, explain=lambda: api.get("/v1/mesh/history/edge").text)
