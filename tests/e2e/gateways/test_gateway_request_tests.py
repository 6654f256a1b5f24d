"""Fault injection and mirroring at an API gateway and for an external service, configured through an agent."""

import sys
from contextlib import ExitStack

import pytest

from cli.commands.demo.stage import app
from cli.local.cluster.ports import free_ports
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_gateways_of_both_kinds_inject_faults_and_mirror_requests(lictor: Mesh) -> None:
    port, listener = free_ports(8080, 2)
    api = lictor.api()
    node = {"Node": "vendor", "Address": "127.0.0.1", "NodeMeta": {"external-node": "true"}}
    api.put("/v1/catalog/register", node | {"Service": {"Service": "vendor", "Port": port}})
    parents = [{"Kind": "api-gateway", "Name": "edge"}]
    for name in ("vendor", "next"):
        api.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    for entry in (
        {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "vendor"}]},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": listener}]},
        {"Kind": "http-route", "Name": "all", "Parents": parents, "Rules": [{"Services": [{"Name": "vendor"}]}]},
    ):
        api.put("/v1/config", entry)
    for name, status in (("edge", 418), ("vendor", 451)):
        fault = {"Status": status, "Match": {"HTTP": {"PathExact": f"/{name}"}}}
        tests = {"Until": "10m", "Faults": [fault], "Mirrors": [{"Service": "next"}]}
        api.put("/v1/config", {"Kind": "request-tests", "Name": name, **tests})
    for source, destination in (("edge", "vendor"), ("edge", "next"), ("egress", "next")):
        lictor.lictor("intentions", "create", source, destination)
    with ExitStack() as stack:
        env = lictor.environment({"PORT": str(port)})
        stack.enter_context(running([sys.executable, app("echo_server")], env=env))
        for name in ("edge", "egress"):
            stack.enter_context(running([sys.executable, "-m", "cli", "gateway", name], env=lictor.environment()))
        lictor.stand("next", "next-1", port=port)
        url = f"http://127.0.0.1:{listener}"
        wait_until(lambda: get(f"{url}/edge")[0] == 418)
        wait_until(lambda: get(f"{url}/vendor")[0] == 451)

        def both_mirror() -> bool:
            get(f"{url}/")
            troubles = api.get("/v1/mesh/status").json()["Troubles"]
            return sum("% with the same status" in one["Text"] for one in troubles if one["Cause"] == "tested") == 2

        wait_until(both_mirror, explain=lambda: api.get("/v1/mesh/status").json()["Troubles"])
