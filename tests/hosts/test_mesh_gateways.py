"""Three clusters 40 ms apart, whose apps call each other through mesh gateways while things fail.

``dc1`` is federated with ``dc2``, and peered with ``eu``, which accepts no connection from outside. Firewalls close
the sidecars' ports, so every call needs the gateways. The tests share the clusters and run in order.
"""

import base64
import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from node.config.file import parse_config
from node.host.files import write_private
from node.security.tls import certificates as pki
from tests.hosts.cluster import LICTOR, ROOT, environment, wait_until
from tests.hosts.datacenters import ROOT_TOKEN, Datacenter
from tests.hosts.site_apps import GRPC_PORT, HTTP_PORT, REDIS_PORT
from tests.support.system.hosts import Network

ROUND_TRIP_MS = 40
APPS = {"http": HTTP_PORT, "grpc": GRPC_PORT, "redis": REDIS_PORT}
UPSTREAMS = {
    "dc1": {"dc2": {"Datacenter": "dc2"}, "eu": {"DestinationPeer": "eu"}},
    "dc2": {"dc1": {"Datacenter": "dc1"}},
    "eu": {"dc1": {"DestinationPeer": "us"}},
}
CALLER = "redis"
"""The service whose sidecar has the upstreams."""
CONFIG = """
[cluster]
datacenter = "%(name)s"
acl_enabled = true
acl_token_file = "token"
[federation]
retry_interval = "1s"
%(federation)s
[nodes.server-1]
role = "server"
bind_address = "%(address)s"
http_port = 8500
"""
FIREWALL = 'table inet test { chain input { type filter hook input priority 0; iifname "eth0" %s drop; }; }'
Results = dict[str, str]
"""By ``CALLER>PROTOCOL-CLUSTER``: ``+`` or ``-`` for each call."""


class Site(Datacenter):
    """A cluster on one host: a server, two mesh gateways, and three apps with their sidecars."""

    def __init__(self, network: Network, name: str, key: bytes) -> None:
        super().__init__(network, name, LICTOR, acl=False)
        directory, self.gateways = self.host.directory, dict[int, subprocess.Popen[Any]]()
        self._printed: dict[str, int] = {}
        joins = f'retry_join = ["{network.hosts["dc1"].address}"]' if name == "dc2" else ""
        federation = "dialable = false" if name == "eu" else f'key_file = "key"\n{joins}'
        text = CONFIG % {"name": name, "address": self.host.address, "federation": federation}
        (directory / "cluster.toml").write_text(text)
        write_private(directory / "token", ROOT_TOKEN.encode())
        write_private(directory / "key", key)
        pki.ensure_local_pki(parse_config(text, directory / "cluster.toml"))
        closed = "tcp flags & (syn | ack) == syn" if name == "eu" else "tcp dport 20000-20999"
        self.host.run("nft", "-f", "-", input=FIREWALL % closed)

    def spawn(self, log: str, *command: str, **options: Any) -> subprocess.Popen[Any]:
        variables = environment() | {"CONSUL_HTTP_TOKEN": ROOT_TOKEN, "PYTHONPATH": str(ROOT)}
        with (self.host.directory / f"{log}.log").open("ab") as file:
            options = {"stdout": file, "stderr": file, **options}
            return self.host.start(*command, cwd=self.host.directory, env=variables, **options)

    def start(self) -> None:
        self.server = self.spawn("agent", *LICTOR, "agent", "-config", "cluster.toml", "-node", "server-1")

    def read_log(self, name: str) -> str:
        return (self.host.directory / f"{name}.log").read_text()

    def print_log(self) -> None:
        for path in sorted(self.host.directory.glob("*.log")):
            text = path.read_text()
            if news := text[self._printed.get(path.name, 0) :]:
                print(f"--- {self.name} {path.name}\n{news[-3000:]}")
            self._printed[path.name] = len(text)

    def knows_all_gateways(self) -> bool:
        logs = (self.read_log(f"gateway-{number}") for number in self.gateways)
        return all(log.count("2 of 2 mesh gateways healthy") >= len(UPSTREAMS[self.name]) for log in logs)

    def write(self, kind: str, name: str, **fields: Any) -> None:
        self.json("PUT", "config", {"Kind": kind, "Name": name, **fields})

    def serial(self) -> str:
        return str(self.json("GET", f"agent/connect/ca/leaf/{CALLER}")["SerialNumber"])

    def export(self, peer: str, *services: str) -> None:
        rows = [{"Name": service, "Consumers": [{"Peer": peer}]} for service in services]
        self.write("exported-services", "default", Services=rows)

    def start_gateway(self, number: int) -> None:
        address = f"{self.host.address}:{8442 + number}"
        flags = ("-gateway", "mesh", "-register", "-proxy-id", f"gateway-{number}", "-address", address)
        self.gateways[number] = self.spawn(f"gateway-{number}", *LICTOR, "connect", "envoy", *flags)

    def start_apps(self) -> None:
        sources = [{"Name": CALLER, "Action": "allow"}]
        sources += [sources[0] | {"Peer": peer} for peer in {"dc1": ["eu"], "eu": ["us"]}.get(self.name, [])]
        targets = [(app, name, fields) for name, fields in UPSTREAMS[self.name].items() for app in APPS]
        upstreams = [
            {"DestinationName": app, "UpstreamName": f"{app}-{name}", "LocalBindPort": port, **fields}
            for port, (app, name, fields) in enumerate(targets, 9000)
        ]
        self.write("proxy-defaults", "global", MeshGateway={"Mode": "local"})
        for app, port in APPS.items():
            self.write("service-intentions", app, Sources=sources)
            config = {"protocol": "tcp" if app == "redis" else app}
            proxy = {"Config": config, "Upstreams": upstreams if app == CALLER else []}
            body = {"Name": app, "Port": port, "Connect": {"SidecarService": {"Port": 12000 + port, "Proxy": proxy}}}
            assert self.request("PUT", "agent/service/register", body)[0] == 200
            self.spawn(app, *LICTOR, "connect", "-sidecar-for", app)
        self.spawn("redis-server", "redis-server", "--port", str(REDIS_PORT), "--save", "")
        set_name = ("redis-cli", "-p", str(REDIS_PORT), "SET", "name", self.name)
        wait_until(lambda: "OK" in self.host.run(*set_name, check=False).stdout)
        arguments = [f"{row['UpstreamName']}={row['LocalBindPort']}" for row in upstreams]
        command = (sys.executable, "-m", "tests.hosts.site_apps", self.name, *arguments)
        self._apps = self.spawn("apps", *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def results(self) -> Results:
        """Return the calls that have ended since the last time."""
        assert self._apps.stdin is not None
        assert self._apps.stdout is not None
        print(file=self._apps.stdin, flush=True)
        return {f"{self.name}>{label}": marks for label, marks in json.loads(self._apps.stdout.readline()).items()}

    def relays(self) -> dict[str, list[dict[str, Any]]]:
        """Return the linked clusters as each running gateway reports them."""
        rows = self.json("GET", "mesh/traffic")["Sidecars"]
        relays = {row["Instance"]: (row["Observations"] or {}).get("Relay") for row in rows if row["Ready"]}
        return {instance: relay["Clusters"] for instance, relay in relays.items() if relay}


Sites = dict[str, Site]


def watch(sites: Sites, until: Callable[[str, str], bool] = lambda name, marks: marks.endswith("+++")) -> Results:
    """Collect results until a condition holds for every upstream. By default, its last three calls must succeed."""
    seen: Results = defaultdict(str)

    def is_done() -> bool:
        for site in sites.values():
            for name, marks in site.results().items():
                seen[name] += marks
        return all(until(name, marks) for name, marks in seen.items())

    try:
        wait_until(is_done)
    except AssertionError:
        pytest.fail(f"the calls did not reach the expected state: {dict(seen)}")
    return seen


def failures(sites: Sites, *earlier: Results) -> dict[str, int]:
    """Return the number of failed calls by upstream, after every upstream has had some calls from now on."""
    parts = (*earlier, watch(sites, lambda name, marks: True), watch(sites))
    counts = {name: sum(part[name].count("-") for part in parts) for name in parts[-1]}
    return {name: count for name, count in counts.items() if count}


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with Network(delay_ms=ROUND_TRIP_MS / 4) as network:
        key = base64.b64encode(os.urandom(32))
        sites = {name: Site(network, name, key) for name in UPSTREAMS}
        dc1, _, eu = sites.values()
        try:
            for site in sites.values():
                site.start()
            for site in sites.values():
                wait_until(lambda: site.status("connect/ca/roots") == 200)  # noqa: B023
                site.start_gateway(1)
                site.start_gateway(2)
                site.start_apps()
            token = dc1.json("POST", "peering/token", {"PeerName": "eu"})["PeeringToken"]
            eu.json("POST", "peering/establish", {"PeerName": "us", "PeeringToken": token})
            dc1.export("eu", *APPS)
            eu.export("us", *APPS)
            for site in sites.values():
                wait_until(site.knows_all_gateways)
            watch(sites)
            yield sites
        finally:
            for site in sites.values():
                site.print_log()


@pytest.fixture(autouse=True)
def logs(sites: Sites) -> Iterator[None]:
    """Print what each test adds to the logs, which pytest shows if it fails."""
    yield
    for site in sites.values():
        site.print_log()


def test_calls_pass_in_both_directions_and_only_through_gateways(sites: Sites) -> None:
    assert failures(sites) == {}
    assert len(watch(sites)) == 4 * len(APPS)
    for caller, target, port in (("dc1", "eu", 8443), ("dc1", "dc2", 12000 + HTTP_PORT)):
        url = f"http://{sites[target].host.address}:{port}/"
        assert sites[caller].host.run("curl", "-s", "-m", "0.3", url, check=False).returncode == 28  # timed out

    def controls() -> list[int]:
        clusters = (row for rows in sites["dc1"].relays().values() for row in rows)
        return [row["ControlConnections"] for row in clusters if row["BehindNAT"]]

    wait_until(lambda: controls() == [2, 2])


def test_killing_a_gateway_fails_only_the_calls_on_it(sites: Sites) -> None:
    for site in sites.values():
        site.gateways.pop(1).kill()
        assert max(failures(sites).values(), default=0) <= 1


def test_reloading_the_last_gateways_fails_no_call(sites: Sites) -> None:
    for name in ("dc1", "eu"):
        sites[name].gateways[2].send_signal(signal.SIGUSR2)
    for name in ("dc1", "eu"):
        wait_until(lambda: "is draining its calls" in sites[name].read_log("gateway-2"))  # noqa: B023
    assert failures(sites) == {}


def test_rotating_every_ca_fails_no_call(sites: Sites) -> None:
    """New certificates need new sessions, so this also shows that the reloaded gateways work."""
    for site in sites.values():
        serial = site.serial()
        assert site.request("PUT", "connect/ca/rotate")[0] == 200
        wait_until(lambda: site.serial() != serial)  # noqa: B023
        assert failures(sites) == {}


def test_killing_every_server_fails_no_call(sites: Sites) -> None:
    for site in sites.values():
        site.server.kill()
        site.server.wait()
    assert failures(sites) == {}
    for site in sites.values():
        site.start()
    wait_until(lambda: sites["dc1"].status("catalog/nodes?dc=dc2") == 200)
    wait_until(lambda: '"Service"' in sites["dc1"].request("GET", "health/service/http?peer=eu")[1])
    for site in sites.values():
        wait_until(lambda: site.status("mesh/traffic") == 200 and "gateway-2" in site.relays())  # noqa: B023
    assert failures(sites) == {}


def test_cutting_a_link_fails_only_the_calls_across_it(sites: Sites) -> None:
    dc1, _, eu = sites.values()
    dc1.host.network.cut(dc1.host, eu.host)
    wait_until(lambda: "is cut off from peer eu" in dc1.request("GET", "mesh/status")[1])
    during = watch(sites, lambda name, marks: "eu" in name or marks.endswith("+++"))
    dc1.host.network.heal()
    assert [name for name in failures(sites, during) if "eu" not in name] == []


def test_withdrawing_an_export_fails_only_the_calls_to_that_service(sites: Sites) -> None:
    sites["eu"].export("us", "http", "grpc")
    seen = watch(sites, lambda name, marks: marks.endswith("---" if name == "dc1>redis-eu" else "+++"))
    assert [name for name, marks in seen.items() if "-" in marks] == ["dc1>redis-eu"]
