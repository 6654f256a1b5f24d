"""`lictor connect redirect-traffic` and `consul-cni`: what the kernel does with their rules, without a mesh."""

import json
import sys
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any

import pytest

from proxy.redirect.rules import Dns, Redirection, render
from tests.hosts.cluster import LICTOR, environment, wait_until
from tests.support.system.hosts import Host, Network

APP, OTHER_APP, SIDECAR = 61001, 61002, 61003
SERVER = """
import select, socket, sys
ports = [int(port) for port in sys.argv[1:]]
servers = [socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True) for port in ports]
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("127.0.0.1", 8600))
while True:
    for ready in select.select([*servers, dns], [], [])[0]:
        if ready is dns:
            dns.sendto(b"dns", dns.recvfrom(99)[1])
        else:
            with ready.accept()[0] as client:
                client.sendall(b"%d" % ready.getsockname()[1])
"""
"""Responds with the port that a connection arrived at."""
CLIENT = """
import os, socket, sys
os.setuid(int(sys.argv[1]))
for target in sys.argv[2:]:
    host, _, port = target.rpartition(":")
    kind = socket.SOCK_DGRAM if port == "53" else socket.SOCK_STREAM
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind) as sock:
            sock.settimeout(10)
            sock.connect((host, int(port)))
            if port == "53":
                sock.send(b"?")
            print(sock.recv(99).decode())
    except OSError as error:
        print(type(error).__name__)
"""
QUERY_FROM_PORT = """
import os, socket, sys
os.setuid(int(sys.argv[1]))
with socket.socket(type=socket.SOCK_DGRAM) as sock:
    sock.settimeout(10)
    sock.bind(("", int(sys.argv[2])))
    sock.connect((sys.argv[3], 53))
    sock.send(b"?")
    try:
        print(sock.recv(99).decode())
    except OSError as error:
        print(type(error).__name__)
"""
CONSUL_RULES = """table ip nat {
    chain OUTPUT { type nat hook output priority -100; ip daddr != 127.0.0.1 ip protocol tcp redirect to :15002; }
    chain PREROUTING { type nat hook prerouting priority -100; ip protocol tcp redirect to :81; }
}"""
REFUSED = "ConnectionRefusedError"


def reach(host: Host, uid: int, *targets: str) -> list[str]:
    """Return the port at which each connection arrives, or its error."""
    return host.run(sys.executable, "-S", "-c", CLIENT, str(uid), *targets).stdout.split()


def redirect(host: Host, flags: str, *, check: bool = True) -> str:
    done = host.run(*LICTOR, "connect", "redirect-traffic", *flags.split(), env=environment(), check=check)
    return done.stdout + done.stderr


def state(host: Host) -> str:
    return host.run("sh", "-c", "nft -a list ruleset; ip -4 route show table all; ip -6 route show table main").stdout


@pytest.fixture
def hosts() -> Iterator[tuple[Host, Host]]:
    with Network() as network:
        pair = network.add("a"), network.add("b")
        for number, host in enumerate(pair, 1):
            host.ip(f"address add 2001:db8::{number}/64 dev eth0 nodad")
            host.start(sys.executable, "-S", "-c", SERVER, "22", "80", "81", "15001", "15002", "20000")
        wait_until(lambda: all(reach(host, 0, "127.0.0.1:20000") == ["20000"] for host in pair))
        yield pair


def test_a_whole_host_is_redirected_and_restored_exactly(hosts: tuple[Host, Host]) -> None:
    a, b = hosts
    a.run("nft", "add table inet theirs; add chain inet theirs input { type filter hook input priority 0; }")
    before = state(a)
    flags = f"-proxy-uid {SIDECAR} -proxy-inbound-port 20000 -exclude-inbound-port 20:22 -consul-dns-port 8600"
    redirect(a, f"{flags} -exclude-outbound-port 81 -exclude-uid {OTHER_APP} -exclude-outbound-cidr 2001:db8::9/128")
    targets = f"{b.address}:80", "2001:db8::2:80", "240.0.0.7:80", f"{b.address}:81", "127.0.0.1:80", "127.0.0.1:53"
    assert reach(a, APP, *targets) == ["15001", "15001", "15001", "81", "80", "dns"]
    assert reach(a, APP, "fd6c:6963:746f::f000:7:80") == ["15001"]  # the host has no IPv6 default route
    assert reach(a, SIDECAR, *targets[:3]) == reach(a, OTHER_APP, *targets[:3]) == ["80", "80", REFUSED]
    assert reach(b, 0, f"{a.address}:80", "2001:db8::1:80", f"{a.address}:22") == ["20000", "20000", "22"]

    redirect(a, f"{flags} -proxy-outbound-port 15009 -exclude-outbound-cidr 2001:db8::/64")  # nothing listens there
    assert reach(a, APP, *targets[:2], targets[3]) == [REFUSED, "80", REFUSED]

    assert "Removed" in redirect(a, "-proxy-inbound-port 20000 -remove")
    assert state(a) == before
    assert reach(a, APP, *targets[:2]) == ["80", "80"]


@pytest.mark.parametrize("selection", [{"exclude_uids": ((SIDECAR, SIDECAR),)}, {"app_uid": APP}])
def test_a_dns_query_is_redirected_whoever_had_its_source_port_before(
    hosts: tuple[Host, Host], selection: dict[str, Any]
) -> None:
    a, b = hosts

    def query(uid: int, source_port: int) -> str:
        arguments = str(uid), str(source_port), b.address
        return a.run(sys.executable, "-S", "-c", QUERY_FROM_PORT, *arguments).stdout.strip()

    a.run("nft", render(Redirection(15001, dns=Dns(8600), **selection)))
    assert [query(SIDECAR, 5001), query(APP, 5001)] == [REFUSED, "dns"]
    assert [query(APP, 5002), query(SIDECAR, 5002)] == ["dns", REFUSED]


def test_only_the_queries_to_the_listed_servers_are_redirected(hosts: tuple[Host, Host]) -> None:
    a, b = hosts
    a.run("nft", render(Redirection(15001, dns=Dns(8600, only_servers=(ip_address(a.address),)))))
    assert reach(a, APP, f"{a.address}:53", f"{b.address}:53") == ["dns", REFUSED]


def test_each_user_gets_its_own_sidecar(hosts: tuple[Host, Host]) -> None:
    a, b = hosts
    redirect(a, f"-proxy-inbound-port 20000 -app-uid {APP} -app-port 80")
    second = f"-proxy-inbound-port 20001 -app-uid {OTHER_APP}"
    assert "its own TransparentProxy.OutboundListenerPort" in redirect(a, second, check=False)
    redirect(a, f"{second} -proxy-outbound-port 15002")
    targets = f"{b.address}:80", "240.0.0.7:80"
    arrived = [reach(a, uid, *targets) for uid in (APP, OTHER_APP, 0)]
    assert arrived == [["15001", "15001"], ["15002", "15002"], ["80", REFUSED]]
    assert reach(b, 0, f"{a.address}:80", f"{a.address}:81") == ["20000", "81"]
    redirect(a, "-proxy-inbound-port 20000 -remove")
    assert [reach(a, uid, *targets) for uid in (APP, OTHER_APP)] == [["80", REFUSED], ["15002", "15002"]]


@pytest.mark.parametrize("engine_first", [True, False])
def test_published_ports_work_under_the_rules_of_a_whole_host(hosts: tuple[Host, Host], engine_first: bool) -> None:
    """``b`` is both the remote client and the container, whose port 81 is published as 8080."""
    a, b = hosts
    a.run("sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    translations = f"""
        fib daddr type local tcp dport 8080 dnat ip to {b.address}:81
        fib daddr type local tcp dport 8080 dnat ip6 to [2001:db8::2]:81
        ip daddr {b.address} tcp dport 8081 dnat ip to {b.address}:81
        tcp dport 8082 redirect to :80
        tcp dport 2222 redirect to :22
        tcp dport 23 redirect to :81
    """
    engine = f"""table inet engine {{
        chain published {{ {translations} }}
        chain prerouting {{ type nat hook prerouting priority -100; jump published; }}
        chain output {{ type nat hook output priority -100; jump published; }}
        chain postrouting {{ type nat hook postrouting priority 100; ct status dnat oifname eth0 masquerade; }}
    }}"""
    if engine_first:
        a.run("nft", engine)
    redirect(a, f"-proxy-uid {SIDECAR} -proxy-inbound-port 20000 -exclude-inbound-port 22-23")
    if not engine_first:
        a.run("nft", engine)
    for address in (a.address, "2001:db8::1"):
        assert reach(a, APP, f"{address}:8080", f"{address}:80") == ["81", "15001"]
        ports = (f"{address}:{port}" for port in (8080, 80, 8082, 2222, 23))
        assert reach(b, 0, *ports) == ["81", "20000", REFUSED, "22", "81"]
    assert reach(a, APP, f"{b.address}:8081") == ["15001"]  # only the host's own addresses have published ports

    redirect(a, f"-app-uid {APP} -proxy-inbound-port 20000 -app-port 8082")
    a.run("nft", f"delete table inet engine\n{engine}")
    assert reach(b, 0, f"{a.address}:8080", f"{a.address}:8082") == ["81", "20000"]
    assert reach(a, APP, f"{a.address}:8080") == ["15001"]


def test_the_cni_plugin_adds_checks_and_deletes_rules_in_a_namespace(hosts: tuple[Host, Host]) -> None:
    a, b = hosts
    settings = {"ProxyUserID": str(SIDECAR), "ProxyInboundPort": 20000, "ExcludeInboundPorts": ["22", "-1"]}
    previous = {"cniVersion": "0.4.0", "ips": [{"address": f"{a.address}/24"}]}
    holder = a.start("sleep", "600")
    wait_until(lambda: str(holder.pid) in a.run("sh", "-c", "ip netns pids $(ip netns identify)").stdout.split())

    def plugin(command: str, netns: str = f"/proc/{holder.pid}/ns/net") -> Any:
        variables = {"CNI_COMMAND": command, "CNI_NETNS": netns}
        variables["CNI_ARGS"] = f"IgnoreUnknown=true;CONSUL_IPTABLES_CONFIG={json.dumps(settings)}"
        network = json.dumps({"cniVersion": "0.4.0", "prevResult": previous})
        words = sys.executable, "-P", "-m", "cli.redirect.cni"
        done = b.run(*words, env=environment() | variables, input=network, check=False)
        result = json.loads(done.stdout or "null")
        assert bool(done.returncode) == ("code" in (result or {})), done.stderr
        return result

    before = state(a), state(b)
    assert plugin("ADD") == previous
    assert reach(a, APP, f"{b.address}:80") + reach(b, APP, f"{a.address}:80", f"{a.address}:22") == [
        "15001", "20000", "22",
    ]  # fmt: skip
    assert plugin("CHECK") is None
    assert plugin("DEL") is None
    assert (state(a), state(b)) == before
    assert "is missing" in plugin("CHECK")["msg"]
    assert plugin("DEL", "/run/netns/gone") is None
    assert plugin("ADD", "/proc/self/ns/net")["code"] == 4

    a.run("nft", CONSUL_RULES)
    before = state(a), state(b)
    assert plugin("CHECK") is None
    assert plugin("ADD") == previous
    assert reach(a, APP, f"{b.address}:80") + reach(b, APP, f"{a.address}:80") == ["15001", "20000"]
    settings["ProxyOutboundPort"] = 15009  # Nomad updates a job's settings in place
    assert plugin("CHECK") is None
    assert plugin("DEL") is None
    assert (state(a), state(b)) == before
