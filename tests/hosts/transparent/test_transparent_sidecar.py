"""A sidecar in transparent mode, with two workers and ACLs: on-demand upstreams, its resolver and egress control."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from raftstate.model.proxy.redirection import RULES_PROBES
from raftstate.model.proxy.transparent import candidate_addresses
from tests.hosts.cluster import LICTOR, environment, wait_until
from tests.support.system.hosts import Host, Network

APP_UID, ROOT_TOKEN = 61001, "root-token"
OUTSIDE = """
import socket, sys, threading
from dnslib import DNSRecord, RR, A, AAAA, QTYPE

def serve(client):
    with client, client.makefile("rb") as lines:
        client.sendall(sys.argv[1].encode() + b"\\n")
        for line in lines:
            client.sendall(line)

def accept(port):
    server = socket.create_server(("", port))
    while True:
        threading.Thread(target=serve, args=(server.accept()[0],)).start()

for port in sys.argv[3:]:
    threading.Thread(target=accept, args=(int(port),)).start()
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind((sys.argv[2], 53))
while True:
    query, client = dns.recvfrom(999)
    reply = DNSRecord.parse(query).reply()
    if reply.q.qtype == QTYPE.A and b"vhost" not in query:
        address = "192.0.2.100" if b"shop" in query else "192.0.2.102" if b"dual" in query else sys.argv[2]
        for item in ("192.0.2.103", "192.0.2.104") if b"two" in query else (address,):
            reply.add_answer(RR(reply.q.qname, rdata=A(item)))
    elif reply.q.qtype == QTYPE.AAAA and b"dual" in query:
        reply.add_answer(RR(reply.q.qname, QTYPE.AAAA, rdata=AAAA("2001:db8::2")))
    dns.sendto(reply.pack(), client)
"""
"""A server that speaks first and then echoes, and a DNS server that resolves most names to its own address."""
CLIENT = f"""
import os, socket, sys, encodings.idna
os.setuid({APP_UID})
held = None
for line in sys.stdin:
    verb, host, port, *first = line.split()
    try:
        if verb == "wait":
            while held.recv(99):
                pass
            print("closed")
            continue
        family = socket.AF_INET6 if verb == "call6" else socket.AF_UNSPEC
        found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)
        address = (max(found) if verb == "prefer6" else found[0])[4]
        sock = socket.create_connection(address[:2], 20)
        sock.sendall(b"GET / HTTP/1.1\\r\\nHost: %s\\r\\n\\r\\n" % first[0].encode() if first else b"")
        print(sock.recv(99).decode().split()[0])
        held = sock if verb == "hold" else held
    except (OSError, IndexError) as error:
        print("closed" if isinstance(error, ConnectionError | IndexError) else repr(error))
"""
RULES = f"""
table inet test {{ chain out {{
    type nat hook output priority -100
    ip daddr {RULES_PROBES} tcp dport 15001 redirect to :15001
    meta skuid {APP_UID} tcp dport != 53 redirect to :15001
}}; }}
"""
POLICY = """
service "web" { policy = "write" }
service "web-sidecar-proxy" { policy = "write" }
service_prefix "" { policy = "read" }
service_prefix "secret" { policy = "deny" }
node_prefix "" { policy = "read" }
"""


class TransparentHost:
    """A development agent with the services web (transparent) and api, and a host outside the mesh."""

    def __init__(self, host: Host, outside: Host) -> None:
        self.host, self.outside = host, outside
        self.env = environment() | {"CONSUL_HTTP_TOKEN": ROOT_TOKEN}
        self.app = self.start("app", "127.0.0.1", sys.executable, "-S", "-u", "-c", CLIENT, piped=True)

    def with_nameserver(self, nameserver: str, *command: str) -> tuple[str, ...]:
        file = self.host.directory / f"resolv-{nameserver}.conf"
        if not file.exists():
            file.write_text(f"nameserver {nameserver}\nsearch corp.example\noptions ndots:5\n")
        return "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(file), *command

    def start(self, name: str, nameserver: str, *command: str, piped: bool = False) -> subprocess.Popen[Any]:
        with (self.host.directory / f"{name}.log").open("w") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True} if piped else {"stdout": log}
            return self.host.start(*self.with_nameserver(nameserver, *command), env=self.env, stderr=log, **pipes)

    def lictor(self, name: str, arguments: str) -> subprocess.Popen[Any]:
        return self.start(name, self.outside.address, *LICTOR, *arguments.split())

    def log(self, name: str) -> str:
        return (self.host.directory / f"{name}.log").read_text()

    def api(self, path: str, body: object = None, method: str = "PUT") -> Any:
        data = () if body is None else ("-X", method, "-d", json.dumps(body))
        url, token = f"http://127.0.0.1:8500/v1/{path}", f"X-Consul-Token: {ROOT_TOKEN}"
        return json.loads(self.host.run("curl", "-s", "--fail-with-body", "-H", token, *data, url).stdout or "null")

    def ask(self, line: str) -> str:
        assert self.app.stdin
        assert self.app.stdout
        self.app.stdin.write(line + "\n")
        self.app.stdin.flush()
        return str(self.app.stdout.readline().strip())

    def egress(self) -> dict[tuple[str, int], Any]:
        return {(row["Host"], row["Port"]): row for row in self.api("mesh/traffic")["Egress"]}


@pytest.fixture(scope="module")
def mesh() -> Iterator[TransparentHost]:
    with Network() as network:
        host, outside = network.add("mesh"), network.add("outside")
        mesh = TransparentHost(host, outside)
        host.ip("route add local 240.0.0.0/4 dev lo")
        host.ip("route add local fd6c:6963:746f::/96 dev lo")
        host.run("nft", "-f", "-", input=RULES)
        outside.start(sys.executable, "-c", OUTSIDE, "outside", outside.address, "25", "80")
        host.start(sys.executable, "-c", OUTSIDE, "api", "127.0.0.9", "8080")
        acl = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}'
        mesh.start("agent", outside.address, *LICTOR, "agent", "-dev", "-hcl", acl)
        wait_until(host.agent_is_ready)
        mesh.api("acl/policy", {"Name": "web", "Rules": POLICY})
        token = mesh.api("acl/token", {"Policies": [{"Name": "web"}]})["SecretID"]
        mesh.api("config", {"Kind": "service-defaults", "Name": "web", "Mode": "transparent"})
        mesh.api("config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"transparent_dns_port": 53}})
        mesh.api("config", {"Kind": "service-resolver", "Name": "secret", "Redirect": {"Service": "api"}})
        mesh.api("connect/intentions/exact?source=web&destination=api", {"Action": "allow"})
        mesh.api("agent/service/register", {"Name": "web"})
        mesh.api("agent/service/register", {"Name": "api", "Port": 8080})
        mesh.lictor("api", "connect -service-id api")
        mesh.lictor("web", f"connect -service-id web -workers 2 -token {token}")
        mesh.lictor("egress", "gateway -kind terminating egress")
        wait_until(lambda: all("is ready" in mesh.log(name) for name in ("api", "web", "egress")))
        yield mesh


def test_services_are_called_by_name_at_any_port(mesh: TransparentHost) -> None:
    calls = "call api.service.consul 1", "call API.virtual.dc1.consul. 443", "call6 api.virtual.consul 80"
    assert [mesh.ask(line) for line in calls] == ["api"] * 3
    mesh.api("config", {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "api"}})
    assert mesh.api("internal/service-virtual-ip", {"Service": "alias", "ManualVIPs": ["192.0.2.200"]})["Found"]
    wait_until(lambda: mesh.ask("call alias.service.consul 80") == mesh.ask("call 192.0.2.200 80") == "api")
    mesh.api("config", {"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "missing"}})
    wait_until(lambda: mesh.ask("call alias.service.consul 80") == "closed")
    reason = mesh.api("mesh/why?source=web&destination=api.service.consul")
    assert reason["Cause"] == "nothing", reason["Text"]


@pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js")
def test_c_ares_gets_the_tagged_address(mesh: TransparentHost) -> None:
    address = mesh.api("catalog/connect/api")[0]["ServiceTaggedAddresses"]["consul-virtual"]["Address"]
    script = "require('dns').resolve4('api.service.consul', (error, found) => console.log(String(error ?? found)))"
    assert mesh.host.run(*mesh.with_nameserver("127.0.0.1", "node", "-e", script)).stdout.strip() == address


def test_the_host_and_unreadable_services_are_not_reached(mesh: TransparentHost) -> None:
    targets = "127.0.0.1 8080", "::1 15001", "127.0.0.1 8500", f"{next(candidate_addresses('secret'))} 80"
    assert [mesh.ask(f"call {target}") for target in targets] == ["closed"] * 4
    assert mesh.host.run("curl", "-s", "127.0.0.1:15001", check=False).returncode
    wait_until(lambda: mesh.egress().get(("127.0.0.1", 15001), {}).get("BlockedBy") == "local-host")


def test_an_unreadable_destination_is_blocked(mesh: TransparentHost) -> None:
    for name, host in (("secret-bank", "*.bank.example"), ("idle", "idle.example")):
        destination = {"Addresses": [host], "Port": 80}
        mesh.api("config", {"Kind": "service-defaults", "Name": name, "Destination": destination})
    mesh.api("config", {"Kind": "terminating-gateway", "Name": "stopped", "Services": [{"Name": "idle"}]})
    reason = mesh.api("mesh/why?source=web&destination=idle.example")
    mesh.api("config/terminating-gateway/stopped", {}, "DELETE")
    assert "-kind terminating stopped" in reason["Remedy"], reason["Text"]
    mesh.api("config", {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "secret-bank"}]})
    wait_until(lambda: mesh.ask("call www.bank.example. 80 www.bank.example") == "closed")
    wait_until(lambda: mesh.egress().get(("www.bank.example", 80), {}).get("BlockedBy") == "unreadable")
    wait_until(lambda: any('service "secret-bank"' in row["Remedy"] for row in mesh.api("mesh/status")["Troubles"]))


def test_services_without_a_sidecar_resolve_with_the_sidecars_token(mesh: TransparentHost) -> None:
    for name in ("legacy", "secret-legacy"):
        mesh.api("agent/service/register", {"Name": name, "Address": mesh.outside.address, "Port": 25})
    script = "import socket, sys; print(socket.gethostbyname(sys.argv[1] + '.service.consul.'))"

    def resolve(name: str) -> str:
        command = mesh.with_nameserver("127.0.0.1", sys.executable, "-S", "-c", script, name)
        return str(mesh.host.run(*command, check=False).stdout.strip())

    wait_until(lambda: resolve("legacy") == mesh.outside.address)
    assert not resolve("secret-legacy")


def test_an_instance_is_dialed_directly(mesh: TransparentHost) -> None:
    assert mesh.ask("call 127.0.0.1 8080") == "closed"
    defaults = {"Kind": "service-defaults", "Name": "api", "TransparentProxy": {"DialedDirectly": True}}
    mesh.api("config", defaults)
    wait_until(lambda: mesh.ask("call 127.0.0.1 8080") == "api")
    wait_until(lambda: "upstream api.virtual/api routes to api, 1 instance" in mesh.log("web"))


def test_a_reload_loses_no_call_and_a_deny_cuts_the_old_ones(mesh: TransparentHost) -> None:
    assert mesh.ask("hold api.service.consul 80") == "api"
    os.kill(int(re.findall(r"is ready, pid (\d+)", mesh.log("web"))[-1]), signal.SIGUSR2)

    def is_replaced() -> bool:
        assert [mesh.ask("call api.service.consul 80"), mesh.ask("call up.example. 25")] == ["api", "outside"]
        return "is the sidecar now" in mesh.log("web")

    wait_until(is_replaced)
    assert is_replaced()
    mesh.api("connect/intentions/exact?source=web&destination=api", {"Action": "deny"})
    assert mesh.ask("wait - -") == "closed"


def test_egress_is_counted_learned_and_closed(mesh: TransparentHost) -> None:
    assert mesh.ask("call up.example. 25") == "outside"
    mesh.outside.ip("address add 192.0.2.100/24 dev eth0")
    assert mesh.ask("call 192.0.2.100 80 shop.example") == mesh.ask("call 192.0.2.100 25") == "outside"
    mesh.outside.ip("address add 192.0.2.101/24 dev eth0")
    assert mesh.ask("call 192.0.2.101 80 vhost.example") == "outside"
    called = {("up.example", 25), ("shop.example", 80), ("192.0.2.100", 25), ("192.0.2.101", 80)}
    wait_until(lambda: called <= mesh.egress().keys())
    closed = {"Kind": "mesh", "Name": "mesh", "TransparentProxy": {"MeshDestinationsOnly": True}}

    def cut() -> set[str]:
        return {row["Destination"] for row in mesh.api("mesh/simulate", {"ConfigEntries": [closed]})}

    assert cut() == {f"{host}:{port}" for host, port in called}
    learned = mesh.host.run(*LICTOR, "intentions", "learn", "-apply", env=mesh.env)
    assert cut() == set(), learned.stderr
    assert mesh.ask("hold 192.0.2.100 80 other.example") == "outside"
    mesh.api("config", closed)
    assert mesh.ask("wait - -") == "closed"
    wait_until(lambda: mesh.ask("call 192.0.2.100 80 other.example") == "closed")  # in the other worker too
    wait_until(lambda: mesh.ask("call 192.0.2.101 25") == "closed")  # a bare address
    for target in ("up.example. 25", "192.0.2.100 80 shop.example", "192.0.2.100 25", "192.0.2.101 80 vhost.example"):
        assert mesh.ask(f"call {target}") == "outside", mesh.log("web")
    wait_until(lambda: mesh.egress().get(("other.example", 80), {}).get("Blocked"))
    problems = [row["Text"] for row in mesh.api("mesh/status")["Troubles"] if row["Cause"] == "egress"]
    assert any("other.example:80 were blocked: MeshDestinationsOnly" in text for text in problems), problems
    assert "lacks service:read" in mesh.api("mesh/why?source=web&destination=secret")["Text"]


def test_a_passthrough_call_falls_back_to_the_other_addresses_of_its_name(mesh: TransparentHost) -> None:
    mesh.api("config", {"Kind": "mesh", "Name": "mesh"})
    mesh.outside.ip("address add 192.0.2.102/24 dev eth0")
    mesh.host.ip("route add local 2001:db8::2 dev lo")  # nothing listens there
    wait_until(lambda: mesh.ask("call 192.0.2.102 25") == "outside")
    assert mesh.ask("prefer6 dual.example. 25") == "outside"
    mesh.host.ip("route add local 192.0.2.103 dev lo")
    mesh.outside.ip("address add 192.0.2.104/24 dev eth0")
    assert mesh.ask("call 192.0.2.103 25") == "closed"
    assert [mesh.ask(f"{verb} two.example. 25") for verb in ("call", "prefer6")] == ["outside"] * 2
