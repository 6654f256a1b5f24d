"""Client agents and sidecars of the previous release, together with current sidecars and the current CLI."""

import http.client
import itertools
import json
import socketserver
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.apps.echoes import CLIENTS, HttpEcho, TcpEcho, echoes
from tests.support.apps.grpc_echo import grpc_echo_in_thread
from tests.support.apps.threads import serving, serving_http
from tests.support.nodes.processes import Mesh, cleaned, running
from tests.support.nodes.released import PREVIOUS, released
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.state.large_entries import entry, hosts, route, rules

pytestmark = pytest.mark.slow

CURRENT_AGENT, OLD_AGENT = 0, 1


@contextmanager
def old_agent(lictor: Mesh, tree: Path) -> Iterator[None]:
    """Run the second client agent from a release's sources."""
    supervisor = lictor.supervisor
    supervisor.stop(["client-2"])
    try:
        supervisor.wait_ready(supervisor.start(["client-2"], ("env", f"PYTHONPATH={tree}")), print)
        yield
    finally:
        supervisor.stop(["client-2"])


def test_old_and_new_sidecars_call_each_other_under_either_agent(lictor: Mesh) -> None:
    tree = released()
    code = {"new": {}, "old": {"PYTHONPATH": str(tree)}}
    placements = {f"{age}{host}": (host, code[age]) for age in code for host in (CURRENT_AGENT, OLD_AGENT)}
    callees = {f"{protocol}{placement}": (protocol, placement) for protocol in CLIENTS for placement in placements}

    def start(service: str, placement: str, port: int, *flags: str) -> None:
        host, variables = placements[placement]
        lictor.home(service, [{"name": service, "port": port}])
        arguments = ["-proxy", "./proxy.json", "-register", "-name", service, "-service-id", service, *flags]
        lictor.sidecar(service, host, arguments, variables)

    with old_agent(lictor, tree), cleaned(lictor), ExitStack() as apps:
        ports = {
            "tcp": apps.enter_context(serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), TcpEcho))),
            "http": apps.enter_context(serving_http(HttpEcho)),
            "grpc": apps.enter_context(grpc_echo_in_thread("")),
        }
        for service, (protocol, _) in callees.items():
            lictor.api().put("/v1/config", {"Kind": "service-defaults", "Name": service, "Protocol": protocol})
        everyone = {"source": "*", "destination": "*"}
        lictor.api().put("/v1/connect/intentions/exact", {"Action": "allow"}, everyone)

        upstreams = ",".join(f"{service}={service}" for service in callees)
        sidecars = [(service, placement, ports[protocol]) for service, (protocol, placement) in callees.items()]
        sidecars += [(f"caller{placement}", placement, 0, "-upstreams", upstreams) for placement in placements]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda arguments: start(*arguments), sidecars))

        calls = {}
        for (placement, (host, _)), service in itertools.product(placements.items(), callees):
            proxy = lictor.api(host).get(f"/v1/agent/service/caller{placement}-sidecar-proxy").json()["Proxy"]
            (port,) = (one["LocalBindPort"] for one in proxy["Upstreams"] if one["DestinationName"] == service)
            calls[f"{placement} -> {service}"] = callees[service][0], port

        def working() -> set[str]:
            return {name for name, (protocol, port) in calls.items() if echoes(protocol, port)}

        wait_until(lambda: working() == calls.keys(), explain=lambda: calls.keys() - working())
        lictor.api().put("/v1/connect/intentions/exact", {"Action": "deny"}, everyone)
        wait_until(lambda: not working(), explain=working)


def test_the_cli_works_against_an_old_agent(lictor: Mesh, tmp_path: Path) -> None:
    mesh = {
        "Intentions": [{"Source": "web", "Destination": "api", "Action": "allow", "Description": PREVIOUS.commit}],
        "ConfigEntries": [{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}],
        "KV": {"release": PREVIOUS.commit},
    }
    file = tmp_path / "mesh.json"
    file.write_text(json.dumps(mesh))
    with old_agent(lictor, released()), cleaned(lictor):
        assert "Applied." in lictor.lictor("apply", str(file), host=OLD_AGENT).stdout
        assert json.loads(lictor.lictor("export", "-format=json", host=OLD_AGENT).stdout) == mesh
        assert "Nothing to do" in lictor.lictor("apply", "-prune", str(file), host=OLD_AGENT).stdout

        def shows_mixed_versions(host: int) -> bool:
            return f"mixed versions: {PREVIOUS.version} on client-2; " in lictor.lictor("members", host=host).stderr

        wait_until(lambda: shows_mixed_versions(CURRENT_AGENT) and shows_mixed_versions(OLD_AGENT))


def status_at(port: int, host: str, path: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    try:
        connection.request("POST", path, b"", {"Host": host})
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def test_old_and_new_gateways_route_by_host_under_either_agent(lictor: Mesh) -> None:
    tree = released()
    old = {"PYTHONPATH": str(tree)}
    gateways = {"old-at-new": (CURRENT_AGENT, old), "new-at-old": (OLD_AGENT, {}), "old-at-old": (OLD_AGENT, old)}
    *listeners, app_port = free_ports(8080, len(gateways) + 1)
    ports = dict(zip(gateways, listeners, strict=True))

    def write_route(host_count: int) -> None:
        parents = [{"Name": name} for name in gateways]
        lictor.api().put("/v1/config", route(Parents=parents, Hostnames=hosts(host_count), Rules=rules(20)))

    def statuses(host: str, path: str = "/p7") -> set[int]:
        return {status_at(port, host, path) for port in ports.values()}

    with old_agent(lictor, tree), cleaned(lictor), ExitStack() as stack:
        stack.enter_context(serving(ThreadingHTTPServer(("127.0.0.1", app_port), HttpEcho)))
        lictor.api().put("/v1/config", entry("service-defaults", "web", Protocol="http"))
        lictor.api().put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": "*", "destination": "web"})
        write_route(1000)
        for name, (host, variables) in gateways.items():
            lictor.api().put(
                "/v1/config", entry("api-gateway", name, Listeners=[{"Name": "web", "Port": ports[name]}])
            )
            command = [sys.executable, "-P", "-m", "cli", "gateway", name, "-http-addr", lictor.hosts[host]]
            stack.enter_context(running(command, env=lictor.environment(variables)))
        wait_until(lambda: statuses("shop999.example") == {503}, explain=lambda: statuses("shop999.example"))
        lictor.stand("web", "web-1", port=app_port)
        wait_until(lambda: statuses("shop999.example") == {200}, explain=lambda: statuses("shop999.example"))
        assert statuses("shop1000.example") == statuses("shop0.example", "/other") == {404}
        write_route(1001)
        wait_until(lambda: statuses("shop1000.example") == {200})
