"""ACME certificates reach every gateway across leader changes, and renewal does not disrupt clients."""

import json
import signal
import sys
from pathlib import Path
from typing import Any

from tests.hosts.cluster import LICTOR, ROOT, HostCluster, environment, host_cluster, wait_until
from tests.hosts.gateway_site import SITE, write
from tests.support.trust.pebble import Pebble

HOSTS = ("shop.example", "www.shop.example")
LIFE_S = 45
BY_HTTP = "validate w/ HTTP"
"""Pebble logs it when it asks by HTTP."""
SERIAL = f"""
HOSTS = {HOSTS}
import socket, ssl, sys, time
trusting = ssl.create_default_context(cafile="root.pem")
before, *addresses = sys.argv[1:]

def shown(address, host):
    try:
        with socket.create_connection((address, 443), 5) as plain:
            with trusting.wrap_socket(plain, server_hostname=host) as tls:
                return tls.getpeercert()["serialNumber"]
    except OSError:
        return before

while len(found := {{shown(one, host) for one in addresses for host in HOSTS}}) > 1 or before in found:
    time.sleep(0.2)
print(*found)
"""
"""Prints the serial number of the certificate that all gateways show for all hosts, once it is another one."""
LOAD = """
import http.client, ssl, time
trusting = ssl.create_default_context(cafile="root.pem")
while True:
    calls = http.client.HTTPSConnection("shop.example", timeout=20, context=trusting)
    for _ in range(20):
        calls.request("GET", "/")
        answer = calls.getresponse()
        answer.read()
        print(answer.status, flush=True)
        time.sleep(0.02)
    calls.close()
"""


def want(cluster: HostCluster, pebble: Pebble, node: str, challenge: str) -> None:
    """Write the certificate's entry on a node."""
    entry = {
        "Kind": "acme-certificate",
        "Name": "shop",
        "Hosts": HOSTS,
        "Email": "me@shop.example",
        "TermsAgreed": True,
        "Directory": pebble.directory,
        "DirectoryCACert": pebble.authority,
        "Challenge": challenge,
    }
    (cluster.hosts[node].directory / "certificate.json").write_text(json.dumps(entry))
    cluster.lictor(node, "config", "write", "certificate.json")


def start_edge(cluster: HostCluster, pebble: Pebble) -> None:
    """Start a site, and two gateways in front of it."""
    cluster.hosts["client-1"].start(sys.executable, "-c", SITE, cwd=ROOT, env=environment())
    cluster.connect("client-1", "site", port=8080)
    write(cluster, {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
    parents = [{"Kind": "api-gateway", "Name": "edge"}]
    rules: list[dict[str, Any]] = [{"Services": [{"Name": "site"}]}]
    write(cluster, {"Kind": "http-route", "Name": "site", "Parents": parents, "Rules": rules})
    cluster.lictor("server-1", "intentions", "create", "edge", "site")
    want(cluster, pebble, "server-1", "tls-alpn-01")
    shown = {"Certificates": [{"Kind": "acme-certificate", "Name": "shop"}]}
    listeners = [{"Name": "web", "Port": 443, "TLS": shown}]
    write(cluster, {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
    for name in ("client-1", "client-2"):
        host = cluster.hosts[name]
        with (host.directory / "gateway.log").open("wb") as log:
            host.start(*LICTOR, "gateway", "edge", cwd=host.directory, env=environment(), stdout=log, stderr=log)


def leader_of(cluster: HostCluster, ask: str) -> str:
    """Return the name of the server that leads."""
    address = json.loads(cluster.get(ask, "/v1/status/leader") or '""').partition(":")[0]
    return next((name for name, host in cluster.hosts.items() if host.address == address), "")


def test_a_certificate_is_issued_though_the_leader_is_killed_and_renewed_under_load() -> None:
    with host_cluster(servers=3, clients=2) as cluster:
        gateways = [cluster.hosts[name].address for name in ("client-1", "client-2")]
        names = {HOSTS[0]: gateways, HOSTS[1]: gateways[1:]}
        lines = [f"{address} {name}\n" for name, addresses in names.items() for address in addresses]
        outside = cluster.network.add("outside")
        for host in (*cluster.hosts.values(), outside):
            (host.directory / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))
        cluster.start()
        pebble = Pebble(cluster.network.add("authority"), names, life_s=LIFE_S)
        cluster.wait_ready()
        start_edge(cluster, pebble)

        wait_until(lambda: "Starting 3 validations" in pebble.log())
        killed = leader_of(cluster, "client-1")
        cluster.stop(killed, signal.SIGKILL)
        (outside.directory / "root.pem").write_text(pebble.root())

        def serial(*, after: str = "") -> str:
            command = (sys.executable, "-c", SERIAL, after, *gateways)
            return outside.run(*command, cwd=outside.directory, env=environment()).stdout.strip()

        first = serial()
        assert "There are now 1 accounts" in pebble.log()
        assert "There are now 2 accounts" not in pebble.log()

        assert BY_HTTP not in pebble.log()
        want(cluster, pebble, "client-1", "http-01")
        printed = outside.directory / "load"
        with printed.open("wb") as output:
            load = outside.start(
                sys.executable, "-c", LOAD, cwd=outside.directory, stdout=output, stderr=output, env=environment()
            )
        second = serial(after=first)
        assert "Ordering the certificate shop" in cluster.lictor("client-1", "acme", "renew", "shop").stdout
        serial(after=second)
        done = count(printed)
        wait_until(lambda: count(printed) > done + 50)
        load.kill()
        assert set(printed.read_text().split()[:-1]) == {"200"}
        assert BY_HTTP in pebble.log()


def count(file: Path) -> int:
    """Return how many lines a file has."""
    return file.read_text().count("\n")
