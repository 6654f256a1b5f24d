"""The README's walkthrough, typed in terminals on two hosts: the server's on one, the client's on the other."""

import subprocess
import sys

import pytest

from tests.hosts.cluster import ROOT, HostCluster, environment, host_cluster, wait_until
from tests.support.system.hosts import IPV4, IPV6

CONNECT = (
    "lictor connect -sidecar -proxy ./proxy.json -register -name {name} -id {name}-1 -auto-register"
    ' -service-id {name}-1 -upstreams "backend:8080"'
)


def type_line(cluster: HostCluster, host: str, line: str) -> str:
    """Type a line in a terminal on a host, and return what it prints."""
    at = cluster.hosts[host]
    return at.run("sh", "-c", line, cwd=at.directory, env=environment()).stdout


def connect(cluster: HostCluster, host: str, name: str, port: int) -> None:
    """Start a sidecar in a terminal of its own."""
    type_line(cluster, host, f"""echo '{{"services": [{{"name": "{name}", "port": {port}}}]}}' > proxy.json""")
    at = cluster.hosts[host]
    log = at.directory / "sidecar.log"
    with log.open("wb") as output:
        at.start(
            "sh", "-c", "exec " + CONNECT.format(name=name),
            cwd=at.directory, env=environment(), stdout=output, stderr=subprocess.STDOUT,
        )  # fmt: skip
    wait_until(lambda: "is ready" in log.read_text())


@pytest.mark.parametrize("prefix", [IPV4, IPV6], ids=["ipv4", "ipv6"])
@pytest.mark.smoke
def test_the_walkthrough_works_between_two_hosts(prefix: str) -> None:
    a, b = "client-1", "server-1"
    with host_cluster(prefix, servers=1, clients=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        type_line(cluster, b, "lictor services register -name echo-server -port 8080 -id echo-server-1")
        type_line(cluster, a, "lictor services register -name echo-client -port 0 -id echo-client-1")
        type_line(cluster, a, "lictor intentions create -from echo-client-1 -to echo-server-1 -verb http")
        cluster.hosts[b].start(sys.executable, str(ROOT / "examples/echo_server.py"), env=environment())
        connect(cluster, b, "echo-server", 8080)
        connect(cluster, a, "echo-client", 0)

        call = f'export BACKEND_ADDR="localhost:21000"; {sys.executable} {ROOT}/examples/echo_client.py'
        assert type_line(cluster, a, call) == "Client received: Hello from echo-server on port 8080!\n"

        type_line(cluster, a, "lictor intentions delete echo-client-1 echo-server-1")
        caller = cluster.hosts[a]
        wait_until(lambda: caller.run("sh", "-c", call, env=environment(), check=False).returncode != 0)
